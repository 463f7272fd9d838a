"""Generates docs/errors.md from the error codes in the source, and their meanings in codes.toml."""

from __future__ import annotations

from scripts._reference.codes import MEANINGS, exit_codes

INTRODUCTION = """\
# Errors and exit codes

<!-- Written by scripts/reference from the source and scripts/_reference/codes.toml. Do not edit. -->

An error begins with `error: what happened (code)`. Then it shows what each node said, and `hint:` lines that say what
to do in your case. The code stays the same in later versions, so programs can rely on it. If `doctor` printed the word
in parentheses, see [its causes](doctor.md#causes) instead.

## Exit codes

| exit code | meaning |
|---|---|
| 0 | done, or nothing to do |
| 1 | unexpected: a bug, or the result cannot be written to stdout |
| 2 | wrong usage, or an impossible cluster |
| 3 | servers cannot be started here: no engine, no image, no server binary, or no place for their state |
| 4 | conflict: something belongs to others, another command works on the cluster, or data would be lost |
| 5 | a server died, refused a command or could not be reached |
| 6 | not ready in time |
| 7 | not healthy (`status --exit-code` and `doctor`) |
| 130, 143 | interrupted by SIGINT or SIGTERM |

[`run`](automation.md#a-cluster-for-one-command) returns the exit code of its command.

## Error codes

| code | exit code | meaning, and what helps |
|---|---|---|
"""


def page() -> str:
    """Return the text of the page."""
    return INTRODUCTION + "".join(
        f"| `{code}` | {', '.join(map(str, sorted(numbers)))} | {MEANINGS[code]} |\n"
        for code, numbers in sorted(exit_codes().items())
    )
