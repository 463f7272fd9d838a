"""Chooses how containers announce themselves, and explains the choice. `planning.addressing` lists the strategies."""

from __future__ import annotations

from dataclasses import replace

from valkey_bootstrap.errors import RuntimeUnavailable, UsageError
from valkey_bootstrap.planning.addressing import (
    HOST_GATEWAY,
    LOOPBACK,
    Address,
    Announcement,
    Strategy,
    served_audiences,
)
from valkey_bootstrap.planning.field_values import looks_like_ipv4
from valkey_bootstrap.planning.port_exposure import (
    GATEWAY_STRATEGIES,
    blocks_routed_access,
    has_open_gateway,
    is_on_local_network,
    serves_only_own_network,
)
from valkey_bootstrap.planning.site import Engine, ResolvedAddress, Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.subnets import network_name

_AUDIENCES = {"host": "clients on this machine", "network": "containers on the cluster's network"}
_LOCATIONS = {
    "local": "Docker runs on this machine",
    "desktop": "Docker runs in a virtual machine",
    "rootless": "Docker is rootless",
    "nested": "Docker runs outside the container of this command",
    "dev-container": "this command runs in a container that cannot reach published ports",
    "remote": "Docker runs on another machine",
    "dind": "Docker runs in a container of its own",
}


def choose_announcement(spec: ClusterSpec, site: Site) -> Announcement:
    """Return the requested strategy, or else the one that suits the engine, together with the reason."""
    engine = site.engine
    assert engine is not None, "only containers announce themselves"
    announcement = _select_announcement(spec, site, engine)
    if open_to := _describe_exposure(announcement, spec, engine):
        require_password(spec, open_to)
    unserved = _required_audiences(spec) - served_audiences(announcement, spec.mode)
    if unserved:
        excluded = " and ".join(sorted(_AUDIENCES[audience] for audience in unserved))
        reason = f"{announcement.why}, so"
        if spec.announce != "auto" or spec.expose or spec.announce_host:
            reason = f"with the {announcement.strategy} strategy,"
        raise UsageError(
            f"the audience `{spec.audience}` is not possible: {reason} {excluded} cannot connect",
            code="audience-impossible",
            hint=_audience_hint(spec, engine),
        )
    if spec.sentinel_count and announcement.strategy == "client-address" and not announcement.address:
        return replace(announcement, shared_namespace=True)
    return announcement


def _required_audiences(spec: ClusterSpec) -> set[str]:
    if spec.audience == "auto":
        return set()
    if spec.audience == "both":
        return {"host", "network"}
    return {spec.audience}


def require_password(spec: ClusterSpec, network: str) -> None:
    """Raise `UsageError` if ports would be open to a network without a password and without ``--insecure``."""
    if spec.user is None and not spec.insecure:
        raise UsageError(
            f"the ports would be open to {network} without a password",
            code="password-demanded",
            hint="set one with --password-file or --generate-password, or allow this with --insecure",
        )


def _describe_exposure(announcement: Announcement, spec: ClusterSpec, engine: Engine) -> str:
    """Return who can reach the ports from outside this machine, or ""."""
    if is_on_local_network(announcement, engine):
        return f"the network of {announcement.address}"
    if has_open_gateway(announcement, engine, spec.announce):
        return "your network segment"
    return ""


def _audience_hint(spec: ClusterSpec, engine: Engine) -> str:
    if spec.announce != "auto":
        return "omit --announce"
    if engine.place in ("local", "nested", "dind"):
        return "omit --audience"
    hint = "omit --audience, and give containers the address map from `valkey-bootstrap export --audience network`"
    if engine.place == "desktop":
        hint += f"; or add `{LOOPBACK} myhost.local` to /etc/hosts, and use --announce-host myhost.local"
    return hint


def _select_announcement(spec: ClusterSpec, site: Site, engine: Engine) -> Announcement:
    if engine.place == "dev-container":
        return _dev_container_announcement(spec)
    if spec.expose is not None:
        return _exposed_announcement(spec.expose, site, engine)
    if spec.announce_host is not None:
        return _host_name_announcement(spec.announce_host, site, engine, "chosen with --announce-host")
    if spec.announce != "auto":
        return _requested_announcement(spec.announce, spec, engine)
    return _auto_announcement(spec, site, engine)


def _dev_container_announcement(spec: ClusterSpec) -> Announcement:
    reason = _LOCATIONS["dev-container"]
    if spec.expose is not None:
        flag = "--expose"
    elif spec.announce_host is not None:
        flag = "--announce-host"
    elif spec.announce not in ("auto", "fixed-address"):
        flag = f"--announce {spec.announce}"
    else:
        return Announcement("fixed-address", reason, attached=True)
    raise RuntimeUnavailable(
        f"nodes can only announce their container addresses: {reason}", code="inside-desktop", hint=f"omit {flag}"
    )


def _exposed_announcement(address: str, site: Site, engine: Engine) -> Announcement:
    if engine.place in ("nested", "remote", "dind"):
        raise UsageError(
            f"the ports cannot be exposed: {_LOCATIONS[engine.place]}",
            code="publish-impossible",
            hint="omit --expose",
        )
    resolved = site.names.get(address)
    if resolved is None or resolved.whose != "own":
        raise UsageError(
            f"{address} is not an address of this machine",
            code="publish-impossible",
            hint="`ip -4 address` lists this machine's addresses",
        )
    return Announcement("client-address", "chosen with --expose", address=address)


def _requested_announcement(strategy: Strategy, spec: ClusterSpec, engine: Engine) -> Announcement:
    reason = _unsupported_reason(strategy, spec, engine)
    if reason:
        raise UsageError(f"the {strategy} strategy {reason}", code="announce-impossible", hint="omit --announce")
    assert strategy != "host-name", "host-name requires a name"
    routed = strategy != "fixed-address" or engine.place == "local"
    return Announcement(strategy, "chosen with --announce", routed=routed)


def _auto_announcement(spec: ClusterSpec, site: Site, engine: Engine) -> Announcement:
    if engine.place == "local":
        return _linux_announcement(spec, engine)
    if engine.place == "nested":
        return Announcement("gateway", "this command runs in a container")
    if engine.place == "remote":
        host = engine.machine or "NAME"
        raise UsageError(
            "Docker runs on another machine: the cluster's ports would have to be open to its network",
            code="remote-engine",
            hint=f"use --runtime process, or Docker on this machine; or open them with --announce-host {host}",
        )
    # The other engines are reached through published ports only.
    reason = _LOCATIONS[engine.place]
    if not spec.publish:
        raise UsageError(f"the ports must be published: {reason}", code="announce-impossible", hint="omit --no-publish")
    if engine.place == "dind":
        return _host_name_announcement(engine.machine, site, engine, reason)
    if spec.audience == "network":
        return Announcement("fixed-address", "chosen with --audience network", routed=False)
    if may_announce_machine_name(spec, engine) and _is_machine_name_loopback(site, engine):
        return _host_name_announcement(engine.machine, site, engine, reason)
    return Announcement("client-address", reason)


def may_announce_machine_name(spec: ClusterSpec, engine: Engine) -> bool:
    """Return whether `choose_announcement` needs the address of `Engine.machine` in `Site.names`."""
    if spec.announce != "auto" or spec.announce_host is not None or spec.expose is not None:
        return False
    if engine.place == "dind":
        return True
    # Only virtual machines forward host-gateway to this machine's loopback interface, and that of Rancher does not.
    if engine.place != "desktop" or engine.product == "rancher-desktop":
        return False
    # With `tcp://localhost:2375`, the name is `localhost`, at which each container only reaches itself.
    return spec.audience != "network" and not Address(engine.machine, 0).loopback


def _is_machine_name_loopback(site: Site, engine: Engine) -> bool:
    # The name must resolve to 127.0.0.1. A LAN address would expose the ports, which only happens on explicit request.
    # WSL uses 127.0.1.1, but Windows applications resolve the name to a different address.
    resolved = site.names.get(engine.machine)
    return resolved is not None and resolved.address == LOOPBACK


def _linux_announcement(spec: ClusterSpec, engine: Engine) -> Announcement:
    needed = neighbours_needed(spec.nodes)
    if 0 < engine.neighbours < needed:
        # When the table is full, connections fail at random. Through the gateway each container has one neighbour only.
        reason = f"fixed addresses would need {needed} entries in the kernel's neighbour table"
        return Announcement("gateway", f"{reason}, which has room for {engine.neighbours}")
    return Announcement("fixed-address", _LOCATIONS[engine.place])


def neighbours_needed(nodes: int) -> int:
    """Return how many entries of the kernel's neighbour table a cluster with fixed addresses needs.

    Each node needs one for every other node and one for this machine, and this machine needs one for each node.
    """
    return nodes * (nodes - 1) + 2 * nodes


def _unsupported_reason(strategy: Strategy, spec: ClusterSpec, engine: Engine) -> str:
    """Return why a strategy cannot work with this engine, or "". The result is appended to the strategy's name."""
    network_only = (
        strategy == "fixed-address" and spec.audience == "network" and engine.place in ("desktop", "rootless")
    )
    if strategy == "fixed-address":
        possible = engine.place == "local" or network_only
    elif strategy == "gateway":
        possible = engine.place in ("local", "nested")
    else:
        possible = engine.place not in ("nested", "remote", "dind")
    if not possible:
        return f"is not possible: {_LOCATIONS[engine.place]}"
    if (strategy == "client-address" or network_only) and not spec.publish:
        return "needs published ports, which are disabled"
    return ""


def _host_name_announcement(name: str, site: Site, engine: Engine, reason: str) -> Announcement:
    resolved = site.names.get(name)
    if resolved is None:
        raise UsageError(
            f"this machine cannot resolve the name {name}", code="announce-host-unknown", hint=_name_hint(name, engine)
        )
    _require_engine_host(name, resolved, engine)
    if looks_like_ipv4(name) and engine.place not in ("remote", "dind"):
        raise UsageError(
            f"the announced host must be a name, but {name} is an IP address",
            code="announce-host-address",
            hint=f"add `{name} myhost.local` to /etc/hosts, and use --announce-host myhost.local",
        )
    # `gateway` is the address on which ports are published for containers, `inside` the one that containers connect to.
    # On Linux both are the engine's host-gateway, which is unknown until the engine is queried. Docker Desktop forwards
    # host-gateway connections to this machine's loopback interface. For a remote engine or Docker in Docker, both are
    # the address that the name resolves to.
    if engine.place == "desktop":
        gateway = LOOPBACK
        inside = HOST_GATEWAY
    elif engine.place in ("remote", "dind"):
        gateway = inside = resolved.address
    elif engine.product == "podman":
        raise UsageError(
            "containers cannot reach this machine by name: Podman on Linux has no fixed `host-gateway` address",
            code="announce-impossible",
            hint="omit --announce-host, or use Docker",
        )
    else:
        gateway = inside = HOST_GATEWAY
    return Announcement("host-name", reason, name, resolved.address, gateway, inside)


def _require_engine_host(name: str, resolved: ResolvedAddress, engine: Engine) -> None:
    """Raise `UsageError` if the name does not resolve to the machine or container in which Docker publishes ports."""
    is_remote = resolved.whose == "elsewhere"
    if is_remote == (engine.place in ("nested", "remote", "dind")):
        return
    subject = name
    if name != resolved.address:
        subject += f" resolves to {resolved.address}, which"
    here = "this container" if engine.place == "nested" else "this machine"
    problem = f"is not an address of {here}"
    if not is_remote:
        problem = f"is an address of {here}, but {_LOCATIONS[engine.place]}"
    raise UsageError(f"{subject} {problem}", code="announce-host-elsewhere", hint=_name_hint(name, engine))


def _name_hint(name: str, engine: Engine) -> str:
    if engine.place in ("remote", "dind"):
        return "use the name or address of the host that runs Docker"
    if looks_like_ipv4(name):
        return "use a name that resolves to this machine, such as myhost.local"
    if engine.place == "nested":
        return f"start this container with `--add-host {name}:host-gateway`"
    return f"add `{LOOPBACK} {name}` to /etc/hosts, or use another name"


def announcement_notes(announcement: Announcement, spec: ClusterSpec, engine: Engine) -> tuple[str, ...]:
    """Return notes for the plan: where clients can reach the cluster from, and who else may reach its ports."""
    reachable = f"reachable {_describe_reachability(announcement, spec, engine)}"
    if announcement.strategy != "fixed-address" or not announcement.routed:
        reachable += f" ({announcement.strategy}: {announcement.why})"
    is_on_gateway = announcement.strategy in GATEWAY_STRATEGIES and engine.place in ("local", "nested")
    if is_on_gateway and not blocks_routed_access(announcement, engine, spec.announce):
        return reachable, "other machines on your network may reach the cluster's ports, unless a firewall blocks them"
    return (reachable,)


def _describe_reachability(announcement: Announcement, spec: ClusterSpec, engine: Engine) -> str:
    """Describe which clients can use the cluster, as a phrase to append to "reachable"."""
    here = "from this container" if announcement.attached else "from this machine"
    network = f"from containers on {network_name(spec.name)}"
    served = served_audiences(announcement, spec.mode)
    if len(served) == 1:
        direct, mapped = (here, network) if "host" in served else (network, here)
        return f"{direct}, and with an address map {mapped}"
    match announcement.strategy:
        case "fixed-address" | "client-address" if not announcement.address:
            return f"{here} and {network}"
        case "gateway":
            is_limited = serves_only_own_network(announcement, engine, spec.announce)
            return f"{here} and {network if is_limited else 'from all containers on it'}"
        case "host-name" if announcement.inside == HOST_GATEWAY:
            return f"from this machine and from containers started with `--add-host {announcement.name}:host-gateway`"
        case "host-name" if announcement.mapping:
            return f"by all clients that can connect to {announcement.address} and resolve {announcement.name} to it"
        case _:
            return f"by all clients that can connect to {announcement.address}"


def announcement_warnings(announcement: Announcement, spec: ClusterSpec, engine: Engine) -> tuple[str, ...]:
    """Return warnings about an overflowing kernel neighbour table, and about ports that other machines can reach."""
    warnings = []
    needed = neighbours_needed(spec.nodes)
    if announcement.strategy in ("fixed-address", "client-address") and 0 < engine.neighbours < needed:
        table = f"{spec.nodes} nodes need {needed} entries in the kernel's neighbor table"
        remedy = "raise net.ipv4.neigh.default.gc_thresh3"
        if spec.expose is None:
            remedy = f"use --announce gateway, or {remedy}"
        warnings.append(f"connections will fail: {table}, which has room for {engine.neighbours} ({remedy})")
    if is_on_local_network(announcement, engine):
        warnings.append(_open_ports_warning(announcement, spec, engine))
    return tuple(warnings)


def open_gateway_warnings(announcement: Announcement, spec: ClusterSpec, engine: Engine) -> tuple[str, ...]:
    """Return a warning for an existing cluster that `choose_announcement` would refuse, as after an engine upgrade."""
    if spec.user is not None or spec.insecure or not has_open_gateway(announcement, engine, spec.announce):
        return ()
    remedy = f"set one: `valkey-bootstrap set {spec.name} --generate-password`"
    return (f"the ports are open to your network segment without a password; {remedy}",)


def _open_ports_warning(announcement: Announcement, spec: ClusterSpec, engine: Engine) -> str:
    warning = f"the ports are open to the network of {announcement.address}"
    if spec.user is None:
        warning += " without a password"
    elif not spec.tls:
        warning += " without encryption (use --tls)"
    if not announcement.name or engine.place in ("nested", "remote"):
        return warning
    return f"{warning}; to keep them on this machine, map {announcement.name} to {LOOPBACK} in /etc/hosts"
