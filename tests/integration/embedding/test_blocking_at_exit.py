"""If a `blocking.cluster` block is never left, Python still exits, and deletes the cluster first."""

import signal
import subprocess
import sys
from textwrap import dedent

import pytest

pytestmark = pytest.mark.servers

PRELUDE = """
import atexit, contextlib, os, signal, sys, threading, unittest, warnings

signal.signal(signal.SIGINT, signal.default_int_handler)
stack = contextlib.ExitStack()
after_the_package = contextlib.ExitStack()
atexit.register(after_the_package.close)

from valkey_bootstrap import blocking

def enter(**options):
    return stack.enter_context(blocking.cluster(**SPEC | options))

def ctrl_c():
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
"""

# Each snippet prints True.
ENDINGS = {
    "two-blocks": """
        print(enter().name != enter(name=SPEC["name"] + "-b").name)
        sys.exit()
    """,
    "thread": """
        def work(cluster):
            threading.main_thread().join()
            print(cluster.status().healthy and cluster.doctor().healthy)

        threading.Thread(target=work, args=[enter()]).start()
    """,
    "daemon-thread-creates": """
        started = threading.Event()

        def observe(event):
            if event.name == "node.started":
                started.set()

        threading.Thread(target=lambda: enter(observer=observe), daemon=True).start()
        print(started.wait())
    """,
    "handler": """
        cluster = enter()
        stack.enter_context(cluster.memory_full(0))
        atexit.register(stack.close)
        atexit.register(lambda: print(bool(cluster.status().faults)))
    """,
    "late-handler": """
        print(enter().status().healthy)
        after_the_package.push(stack)
    """,
    "threads-refused": """
        def refuse(thread):  # as Python 3.12 does
            raise RuntimeError("can't create new thread at interpreter shutdown")

        cluster = enter()
        atexit.register(lambda: print(cluster.status().healthy))
        atexit.register(setattr, threading.Thread, "start", refuse)
    """,
    "fork": """
        warnings.simplefilter("ignore", DeprecationWarning)  # of forking a process with threads
        cluster = enter()
        for leaves_the_block in (False, True):
            child = os.fork()
            if child == 0:
                if leaves_the_block:
                    stack.close()
                sys.exit()
            assert os.waitpid(child, 0) == (child, 0)
        print(cluster.status().healthy)
    """,
}


def run_python(rig, snippet):
    argv = [sys.executable, "-c", f"SPEC = {rig.spec(nodes=1)!r}{PRELUDE}{dedent(snippet)}"]
    return subprocess.run(argv, env=rig.command.env(), capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.sampled("process")
def test_one_ctrl_c_ends_unittest(rig):
    snippet = """
        class Test(unittest.TestCase):
            def test_interrupted(self):
                self.enterClassContext(blocking.cluster(**SPEC))
                ctrl_c()

        unittest.main()
    """
    done = run_python(rig, snippet)
    assert done.returncode == -signal.SIGINT, done.stderr
    assert done.stderr.count("Traceback") == 1, done.stderr
    rig.assert_nothing_left()


@pytest.mark.sampled("process-threads-refused", "process-fork")
@pytest.mark.parametrize("ending", ENDINGS)
def test_the_cluster_lives_until_python_exits(rig, ending):
    done = run_python(rig, ENDINGS[ending])
    assert (done.returncode, done.stdout, done.stderr) == (0, "True\n", "")
    rig.assert_nothing_left()


@pytest.mark.thorough
def test_a_kept_cluster_and_an_existing_one_stay(processes):
    for snippet in ("enter(keep=True); sys.exit(3)", "enter(); sys.exit(3)"):
        done = run_python(processes, snippet)
        assert (done.returncode, done.stderr) == (3, "")
        processes.assert_well()


@pytest.mark.thorough
def test_a_second_ctrl_c_does_not_abandon_the_deletion(rig):
    snippet = """
        from valkey_bootstrap.operations.lifecycle import delete

        async def interrupted(*args, original=delete.delete_locked):
            ctrl_c()
            return await original(*args)

        enter()
        delete.delete_locked = interrupted
        ctrl_c()
    """
    assert run_python(rig, snippet).stderr.count("KeyboardInterrupt") == 2
    rig.assert_nothing_left()
