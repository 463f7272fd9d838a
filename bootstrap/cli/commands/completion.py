"""`valkey-bootstrap completion`. The names of clusters and nodes come from `options.complete_clusters`."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from pathlib import Path

import click
from click.shell_completion import get_completion_class

from valkey_bootstrap.cli.context import PROGRAM
from valkey_bootstrap.cli.help_format import GroupedCommand
from valkey_bootstrap.cli.output import OutputOptions
from valkey_bootstrap.cli.printing import print_verbatim
from valkey_bootstrap.cli.progress import show_warning
from valkey_bootstrap.errors import RuntimeUnavailable, UsageError

SHELLS = ("bash", "zsh", "fish")


@click.command(cls=GroupedCommand, short_help="Install shell completion for commands, flags and names.")
@click.argument("shell", type=click.Choice(SHELLS), required=False)
@click.option("--print", "only_print", is_flag=True, help="Print the completion script without installing it.")
@click.pass_context
def completion(context: click.Context, shell: str | None, only_print: bool) -> None:
    """Install tab completion for commands, flags, clusters and nodes. Defaults to your current shell.

    This writes one file. For bash and zsh, it also adds a line to ~/.bashrc or ~/.zshrc that sources that file.
    If stdout is redirected, the script is also printed.
    """
    shell = shell or Path(os.environ.get("SHELL", "")).name
    completion_class = get_completion_class(shell) if shell in SHELLS else None
    if completion_class is None:
        raise UsageError(
            "cannot detect a supported shell", hint="specify bash, zsh or fish: `valkey-bootstrap completion bash`"
        )
    script = completion_class(context.find_root().command, {}, PROGRAM, "_VALKEY_BOOTSTRAP_COMPLETE").source()
    if shell == "zsh":
        script = f"(( $+functions[compdef] )) || {{ autoload -Uz compinit && compinit }}\n{script}"
    if only_print or not sys.stdout.isatty():
        print_verbatim([script])
    if only_print:
        return
    try:
        file = _install_script(shell, script)
    except OSError as error:
        hint = f"install the script manually: `valkey-bootstrap completion {shell} --print`"
        raise RuntimeUnavailable(f"`{error.filename}` cannot be written: {error.strerror}", hint=hint) from error
    output = OutputOptions()
    output.print_message(f"Installed {PROGRAM} completion. To use it now, run `source {shlex.quote(str(file))}`")
    if shutil.which(PROGRAM) is None:
        show_warning(output, f"{PROGRAM} is not on the PATH: completion only works in environments where it is")


def _install_script(shell: str, script: str) -> Path:
    home = Path.home()
    config_dir = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config")
    if shell == "fish":
        file = config_dir / f"fish/completions/{PROGRAM}.fish"
    else:
        file = config_dir / f"{PROGRAM}/completion.{shell}"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(script, newline="\n")
    if shell == "bash":
        _source_from_rc_file(file, home / ".bashrc")
    elif shell == "zsh":
        _source_from_rc_file(file, Path(os.environ.get("ZDOTDIR") or home) / ".zshrc")
    return file


def _source_from_rc_file(script: Path, rc_file: Path) -> None:
    """Append a line that sources the script to a shell's rc file, unless it is already there."""
    path = shlex.quote(str(script))
    line = f"[ ! -f {path} ] || . {path}\n".encode()
    with rc_file.open("a+b") as stream:
        stream.seek(0)
        if line not in stream.read():
            stream.write(b"\n" + line)
