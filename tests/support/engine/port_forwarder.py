"""The userland proxy of the Docker Desktop stand-in: it listens on the laptop, and connects inside the virtual machine.

The first argument is the laptop's network namespace. The engine adds those of docker-proxy.
"""

import ctypes
import os
import signal
import socket
import sys
import threading
from contextlib import suppress

STATUS_PIPE = 3
"""The engine waits until this descriptor says "0" or an error, and is closed."""


def argument(flag):
    return sys.argv[sys.argv.index(flag) + 1]


def enter_namespace(descriptor):
    if ctypes.CDLL(None).setns(descriptor, 0) != 0:
        raise OSError("cannot enter the network namespace")


def listen_on_laptop():
    own_namespace = os.open("/proc/self/ns/net", os.O_RDONLY)
    enter_namespace(os.open(sys.argv[1], os.O_RDONLY))
    listener = socket.create_server((argument("-host-ip"), int(argument("-host-port"))))
    enter_namespace(own_namespace)
    return listener


def pump(source, sink):
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for chunk in iter(lambda: source.recv(1 << 16), b""):
            sink.sendall(chunk)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)


def forward(client):
    target = (argument("-container-ip"), int(argument("-container-port")))
    with client, suppress(OSError), socket.create_connection(target) as server:
        replies = threading.Thread(target=pump, args=(server, client))
        replies.start()
        pump(client, server)
        replies.join()


def main():
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    with os.fdopen(STATUS_PIPE, "w") as status:
        try:
            listener = listen_on_laptop()
        except OSError as error:
            status.write(f"1\n{error}")
            raise
        status.write("0\n")
    while True:
        client, _ = listener.accept()
        threading.Thread(target=forward, args=(client,)).start()


if __name__ == "__main__":
    main()
