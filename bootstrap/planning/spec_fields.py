"""The fields of a `ClusterSpec`: their types, limits, defaults and flags."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy, deepcopy
from dataclasses import dataclass, field, fields
from os import PathLike
from typing import Any, Literal, Self, TypedDict

from valkey_bootstrap.planning.field_values import SettingValue, format_settings
from valkey_bootstrap.planning.modes import DEFAULT_REPLICAS, DEFAULT_SENTINELS, Mode, ModeInfo

MAX_NODES = 1000
"""The size limit in the cluster specification ("High performance and linear scalability up to 1000 nodes")."""

BUS_OFFSET = 10000
"""The cluster bus listens on the data port plus this, unless `cluster-port` is set (`CLUSTER_PORT_INCR`, cluster.h)."""

MAX_PORT = 65535

MAX_DATA_PORT = MAX_PORT - BUS_OFFSET
"""The highest data port whose bus port is still valid."""

DEFAULT_IMAGE = "valkey/valkey:9.1"
"""The image that containers run if the specification names none."""

TOOL_IMAGE = "valkey-bootstrap:9.1"
"""The image that the Dockerfile of this project builds."""

MAX_ANNOUNCED_LENGTH = 45
"""The maximum length of an announced host (`NET_IP_STR_LEN` in server.h, minus the terminating NUL)."""

PASSWORD_VARIABLE = "VALKEY_BOOTSTRAP_PASSWORD"  # noqa: S105 -- a variable's name
"""The environment variable from which commands read the password."""

DEFAULT_USER = "default"
"""The ACL user for clients that authenticate without a user name."""

_MIN_NODES_FOR_REPLICAS = 6
"""With at least this many nodes, each primary has a replica by default."""

StateRoot = str | PathLike[str] | None
RuntimeKind = Literal["auto", "docker", "process"]
Pull = Literal["missing", "always", "never"]
Announce = Literal["auto", "fixed-address", "gateway", "host-name", "client-address"]

AudienceChoice = Literal["auto", "both", "host", "network"]
"""The clients that must be able to use a cluster: see `audience` of `ClusterSpec`."""


class _DefaultNodeCount(int):
    """A node count that the user did not specify. It is derived from the mode, even after `dataclasses.replace`."""

    def __deepcopy__(self, memo: dict[int, object]) -> int:
        # `dataclasses.asdict` and `astuple` deep-copy their values. Serializers such as PyYAML reject int subclasses.
        return int(self)


_DEFAULT_CLUSTER_NODES = _DefaultNodeCount(6)

PROCESS_FIELDS = ("server", "bind")
"""The fields that apply to local processes only."""

CONTAINER_FIELDS = ("image", "announce", "announce_host", "audience", "publish", "expose", "ephemeral", "memory")

SENTINEL_FIELDS = ("sentinels", "quorum", "sentinel_port", "primary_name", "sentinel_settings", "sentinel_auth")
"""The fields of a specification that apply only in ``sentinel`` mode."""


class CommonSpecFields(TypedDict, total=False):
    """`SpecFields` without `mode`, for overloads that depend on the mode."""

    name: str
    nodes: int
    replicas: int | None
    extra_replica_of: Sequence[str]
    min_primaries: int
    runtime: RuntimeKind
    base_port: int | Literal["auto"] | None
    server: str | None
    image: str | None
    pull: Pull
    announce: Announce
    announce_host: str | None
    audience: AudienceChoice
    publish: bool
    expose: str | None
    bind: str | None
    insecure: bool
    ephemeral: bool
    memory: str | None
    zones: Sequence[str]
    user: str | None
    tls: bool
    modules: Sequence[str]
    settings: Mapping[str, SettingValue]
    state_root: StateRoot
    sentinels: int | None
    quorum: int | None
    sentinel_port: int | Literal["auto"] | None
    primary_name: str | None
    sentinel_settings: Mapping[str, SettingValue]
    sentinel_auth: bool
    allow_eviction: bool


class SpecFields(CommonSpecFields, total=False):
    """The fields of a `ClusterSpec` as keyword arguments."""

    mode: Mode


class SpecArguments(SpecFields, total=False):
    """`SpecFields`, and `primaries` in place of `nodes`."""

    primaries: int


@dataclass(frozen=True, slots=True, init=False, repr=False, eq=False)
class BaseSpec:
    """A `ClusterSpec` without its validation, so that `spec_validation.py` can import it. `spec.py` documents it."""

    name: str = "valkey"
    nodes: int = _DEFAULT_CLUSTER_NODES
    replicas: int | None = None
    extra_replica_of: Sequence[str] = ()
    min_primaries: int = 1
    runtime: RuntimeKind = "auto"
    base_port: int | Literal["auto"] | None = None
    server: str | None = None
    image: str | None = None
    pull: Pull = "missing"
    announce: Announce = "auto"
    announce_host: str | None = None
    audience: AudienceChoice = "auto"
    publish: bool = True
    expose: str | None = None
    bind: str | None = None
    insecure: bool = False
    ephemeral: bool = False
    memory: str | None = None
    zones: Sequence[str] = ()
    user: str | None = None
    tls: bool = False
    modules: Sequence[str] = ()
    # The values are passed as `SettingValue`, and read as `str`.
    settings: Mapping[str, Any] = field(default_factory=dict)
    state_root: str | PathLike[str] | None = None
    mode: Mode = "cluster"
    sentinels: int | None = None
    quorum: int | None = None
    sentinel_port: int | Literal["auto"] | None = None
    primary_name: str | None = None
    sentinel_settings: Mapping[str, Any] = field(default_factory=dict)
    sentinel_auth: bool = False
    allow_eviction: bool = False

    def __post_init__(self) -> None:
        # Copy lists and dicts, so that a caller cannot mutate the frozen specification through them. A value of the
        # wrong type is left unchanged for `problems` to report.
        for name in LIST_FIELDS:
            value = getattr(self, name)
            if isinstance(value, (list, tuple)):
                object.__setattr__(self, name, tuple(value))
        if isinstance(self.settings, Mapping):
            object.__setattr__(self, "settings", format_settings(self.settings))
        if isinstance(self.sentinel_settings, Mapping):
            object.__setattr__(self, "sentinel_settings", format_settings(self.sentinel_settings))
        if isinstance(self.nodes, _DefaultNodeCount):
            object.__setattr__(self, "nodes", _default_node_count(self.mode, self.replicas))

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        # `nodes` is not copied, so that the copy still derives it from the mode: see `_DefaultNodeCount`.
        copied = copy(self)
        for spec_field in fields(self):
            if spec_field.name != "nodes":
                object.__setattr__(copied, spec_field.name, deepcopy(getattr(self, spec_field.name), memo))
        return copied

    @property
    def discovery(self) -> ModeInfo:
        """The deployment mode, which determines how clients find the server for a key."""
        return ModeInfo.of(self.mode, self.primary_name, sentinel_auth=self.sentinel_auth)

    @property
    def sentinel_count(self) -> int:
        """The number of Sentinels: `sentinels`, or the default of the mode."""
        if self.mode != "sentinel":
            return 0
        return self.sentinels or DEFAULT_SENTINELS

    @property
    def replicas_each(self) -> int:
        """The number of replicas per primary: `replicas`, or the default for the node count.

        By default there are replicas only if that leaves 3 primaries, the minimum for automatic failover. Without
        cluster mode, all servers but one are replicas.
        """
        if self.replicas is not None:
            return self.replicas
        if not self.discovery.cluster_mode:
            return self.nodes - 1
        return 1 if self.nodes >= _MIN_NODES_FOR_REPLICAS else 0


def _default_node_count(mode: str, replicas: object) -> _DefaultNodeCount:
    if mode not in ("standalone", "sentinel"):
        return _DEFAULT_CLUSTER_NODES
    if isinstance(replicas, int) and 0 <= replicas < MAX_NODES:
        return _DefaultNodeCount(replicas + 1)
    return _DefaultNodeCount(DEFAULT_REPLICAS[mode] + 1)


def fields_of_type(prefix: str) -> tuple[str, ...]:
    """Return the names of the `ClusterSpec` fields whose annotation begins with `prefix`."""
    return tuple(spec_field.name for spec_field in fields(BaseSpec) if str(spec_field.type).startswith(prefix))


BOOLEAN_FIELDS = fields_of_type("bool")
LIST_FIELDS = fields_of_type("Sequence[str]")

_IRREGULAR_FLAGS = {
    "publish": "--no-publish",
    "modules": "--module",
    "settings": "--set",
    "sentinel_settings": "--sentinel-set",
}
SPEC_FLAGS: Mapping[str, str] = {
    spec_field.name: _IRREGULAR_FLAGS.get(spec_field.name, f"--{spec_field.name.replace('_', '-')}")
    for spec_field in fields(BaseSpec)
}
"""Maps each `ClusterSpec` field to its flag. Hints refer to the flag instead of the field."""


def node_name(cluster: str, index: int) -> str:
    """Return the name of a node, such as ``valkey0``, or ``web1-0`` where the cluster's name ends in a digit."""
    if cluster[-1:].isdigit():
        return f"{cluster}-{index}"
    return f"{cluster}{index}"


def sentinel_name(cluster: str, number: int) -> str:
    return f"{cluster}-sentinel{number}"


def primary_index(spec: BaseSpec, ref: str) -> int | None:
    """Return the index of the primary that a node name or index refers to, or None if there is no such primary."""
    primaries = spec.nodes // (spec.replicas_each + 1)
    names = {node_name(spec.name, index): index for index in range(primaries)}
    names |= {str(index): index for index in range(primaries)}
    return names.get(str(ref))


def process_only_field(spec: BaseSpec) -> str:
    """Return the name of a field that is set and applies to local processes only; "" if none is set."""
    return next((name for name in PROCESS_FIELDS if getattr(spec, name) is not None), "")


def container_only_field(spec: BaseSpec) -> str:
    """Return the name of a field that is set and applies to containers only; "" if none is set."""
    default = BaseSpec.__dataclass_fields__
    for name in CONTAINER_FIELDS:
        # Local processes announce a host name, too, if clients on other machines can connect.
        if name == "announce_host" and spec.bind is not None:
            continue
        if getattr(spec, name) != default[name].default:
            return name
    return ""
