"""Runs the doctor once, and pastes all of its commands in their order, as a user would."""

from __future__ import annotations

import json
import re
import shlex


def doctor_report(command, *target):
    return json.loads(command("doctor", *target, "--output", "json").stdout)


def suggested_commands(diagnosis):
    return [line for step in diagnosis["steps"] for line in re.findall("`valkey-bootstrap (.*?)`", step["text"])]


def run_suggested_commands(command, *target):
    """Run the suggested commands, and return the report. Each command must appear only once, and succeed."""
    diagnosis = doctor_report(command, *target)
    lines = suggested_commands(diagnosis)
    assert lines, diagnosis["findings"]
    assert len(set(lines)) == len(lines), lines
    for line in lines:
        command.ok(*shlex.split(line))
    return diagnosis


def causes_in(diagnosis):
    return {finding["cause"] for finding in diagnosis["findings"]}


def advice_in(diagnosis):
    return "\n".join(step["text"] for step in diagnosis["steps"])
