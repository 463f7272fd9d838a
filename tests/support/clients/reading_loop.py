"""Turns the read of a Python or JavaScript snippet into a loop."""

import os
import subprocess
import sys
from contextlib import contextmanager

from tests.support.clients.libraries import CLIENTS, snippet_command
from tests.support.waiting import until

PYTHON_LOOP = """import contextlib, time
    while True:
        with contextlib.suppress(Exception):
            {read}
        {pause}"""
PYTHON_READ = 'print(client.get("key"))'
GLIDE_READ = 'print((await client.get("key")).decode())'
JAVASCRIPT_READ = 'console.log(await client.get("key"));'
JAVASCRIPT_LOOP = 'await new Promise(() => setInterval(() => client.get("key").then(console.log, () => {}), 100));'
LOOPS = {
    PYTHON_READ: PYTHON_LOOP.format(read=PYTHON_READ, pause="time.sleep(0.1)"),
    GLIDE_READ: PYTHON_LOOP.format(read=GLIDE_READ, pause="await asyncio.sleep(0.1)"),
    JAVASCRIPT_READ: JAVASCRIPT_LOOP,
}
"""A snippet's read -> a loop that repeats it."""


@contextmanager
def reading(library, text, output):
    """Run a snippet so that it keeps printing its key to a file."""
    [read] = [read for read in LOOPS if read in text]
    argv = snippet_command(library, text.replace(read, LOOPS[read]), sys.executable)
    env = os.environ | {"PYTHONUNBUFFERED": "1"}
    with output.open("w") as file, subprocess.Popen(argv, cwd=CLIENTS, env=env, stdout=file) as process:
        try:
            until(lambda: "value" in output.read_text())
            yield
        finally:
            process.kill()
