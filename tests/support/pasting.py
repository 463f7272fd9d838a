"""Runs the doctor once, and pastes all of its commands in their order, as a user would."""

from __future__ import annotations

import json
import re
import shlex


def report(command, *where):
    return json.loads(command("doctor", *where, "--output", "json").stdout)


def commands_of(found):
    return [line for step in found["steps"] for line in re.findall("`valkey-bootstrap (.*?)`", step["text"])]


def paste_all(command, *where):
    """Run the suggested commands, and return the report. Each command must appear only once, and succeed."""
    found = report(command, *where)
    lines = commands_of(found)
    assert lines, found["findings"]
    assert len(set(lines)) == len(lines), lines
    for line in lines:
        command.ok(*shlex.split(line))
    return found


def causes_in(found):
    return {finding["cause"] for finding in found["findings"]}


def advice_in(found):
    return "\n".join(step["text"] for step in found["steps"])
