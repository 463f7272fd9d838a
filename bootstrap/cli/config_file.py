"""Reads the file of ``--config``, which describes a cluster for a whole team."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from valkey_bootstrap.cli.input_files import read_config
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.spec_parsing import INPUT_FIELDS, parse_spec
from valkey_bootstrap.planning.text import listing


@dataclass(frozen=True, slots=True)
class ConfigFile:
    """The contents of a configuration file.

    Args:
        fields: the spec fields. They are not validated yet, since flags may override them.
        sources: the seed data, with paths that are valid in the working directory. None if the file lists none.
        warnings: one for each line that has no effect.
    """

    path: Path
    fields: Mapping[str, Any]
    sources: tuple[str, ...] | None
    warnings: tuple[str, ...]

    @classmethod
    def read(cls, path: Path) -> ConfigFile:
        fields, warnings = read_config(path)
        if "state_root" in fields:
            raise UsageError(
                f"`{path}` cannot set state_root: commands without this file would not find the cluster",
                code="bad-config",
                hint="use --state-root or VALKEY_BOOTSTRAP_STATE_ROOT instead",
            )
        sources = None
        if "from" in fields:
            sources = _parse_sources(path, fields.pop("from"))
        return cls(path, fields, sources, warnings)

    def restrict_to(self, names: Collection[str]) -> ConfigFile:
        """Return a copy that drops other fields with a warning. Unknown fields are kept, to be rejected later."""
        ignored = [name for name in self.fields if name in INPUT_FIELDS and name not in names]
        fields = {name: value for name, value in self.fields.items() if name not in ignored}
        if self.sources:
            ignored.append("from")
        warnings = self.warnings
        if ignored:
            warnings = (*warnings, f"these fields of `{self.path}` have no effect here: {listing(ignored, 20)}")
        return ConfigFile(self.path, fields, None, warnings)

    def allows_eviction(self) -> bool:
        """Return the `allow_eviction` field. Raises `SpecError` if it is not a boolean."""
        return parse_spec({"allow_eviction": self.fields.get("allow_eviction", False)}).allow_eviction

    def lookup_spec(self) -> ClusterSpec:
        """Return a spec with only the name and the runtime from the file.

        Raises:
            SpecError: the file has unknown fields. One of them may be a misspelled `name`.
        """
        ignored = INPUT_FIELDS - {"name", "runtime"}
        return parse_spec({name: value for name, value in self.fields.items() if name not in ignored})


def _parse_sources(file: Path, value: Any) -> tuple[str, ...]:
    sources = value if isinstance(value, list) else [value]
    if not all(isinstance(source, str) and source and "\0" not in source for source in sources):
        hint = 'write from = "seed.txt", or from = ["dump.rdb", "seed.txt"]'
        raise UsageError(f"`from` in `{file}` is neither a path nor a list of paths", code="bad-config", hint=hint)
    # A pipe has no parent directory.
    config_dir = Path(os.path.realpath(file)).parent if file.is_file() else Path.cwd()
    return tuple(_resolve_source(source, config_dir) for source in sources)


def _resolve_source(source: str, config_dir: Path) -> str:
    """Resolve a source path against the configuration file's directory. Other sources are returned unchanged."""
    path = config_dir / os.path.expanduser(source)  # noqa: PTH111 - `Path` raises an error for an unknown user
    is_server_or_stdin = ":" in source or source == "-"
    if is_server_or_stdin and not os.path.lexists(path):
        return source
    if path.is_relative_to(Path.cwd()) and not is_server_or_stdin:
        return str(path.relative_to(Path.cwd()))
    return str(path)
