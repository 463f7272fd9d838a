"""Formats what commands print on stdout: plans, statuses and lists, as text, JSON or environment variables."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, Protocol

from valkey_bootstrap.cli.style import Style, columns
from valkey_bootstrap.planning.addressing import HOST_GATEWAY, Address, NodeAddresses
from valkey_bootstrap.planning.configuration import CA_FILE, DATA_FOLDER
from valkey_bootstrap.planning.plan import Creation, Plan
from valkey_bootstrap.planning.slots import SlotRange, count, format_ranges, key_slot, merge
from valkey_bootstrap.planning.spec import PASSWORD_VARIABLE
from valkey_bootstrap.planning.text import listing, plural

if TYPE_CHECKING:
    from valkey_bootstrap.events import Timeline
    from valkey_bootstrap.operations.observe.status import Status
    from valkey_bootstrap.reconcile.nodes import Credentials
    from valkey_bootstrap.runtimes.base import Record


class Addressed(Protocol):
    """A node, planned or running."""

    @property
    def name(self) -> str: ...

    @property
    def addresses(self) -> NodeAddresses: ...


HEADINGS = ("NODE", "ROLE", "ADDRESS", "ANNOUNCED", "SLOTS / PRIMARY", "ZONE")


def as_json(document: Any) -> str:
    return json.dumps(document, indent=2)


def plan_text(plan: Plan, style: Style, commands: Sequence[str] = ()) -> Iterable[str]:
    """Describe a plan for people: what would be created, where each node is placed, and what was assumed."""
    runtime = f"{plan.runtime}, {what_runs(plan)}" if plan.runtime != "none" else str(plan.server)
    yield f"{_title(plan)}: {plan.arithmetic}   {runtime}"
    yield ""
    plus = style.paint("+", fg="green")
    yield from (f"  {plus} {line}" for line in _creation_lines(plan))
    rows: list[Sequence[str]] = [("NODE", "ROLE", "ADDRESS", "ANNOUNCED", "BUS", "SLOTS / PRIMARY", "ZONE")]
    rows += [
        (
            node.name,
            node.role,
            *_where(node),
            str(node.addresses.bus_port),
            _serves(node.slots, node.primary),
            node.zone,
        )
        for node in plan.nodes
    ]
    heading, *lines = columns(rows)
    yield f"    {heading}"
    yield from (f"  {plus if plan.creations else ' '} {line}" for line in lines)
    yield ""
    details = (
        ("placement", plan.placement),
        ("module", plan.modules),
        ("published", _published(plan)),
        ("login", [f"clients and nodes log in as {plan.spec.user}"] if plan.spec.user else []),
        ("note", plan.notes),
        ("assumed", plan.assumptions),
    )
    for label, texts in details:
        yield from (f"{label}: {text}" for text in texts)
    yield from (f"{style.paint('warning:', fg='yellow')} {text}" for text in plan.warnings)
    if commands:
        yield from ("", "commands, in order:", *(f"  {command}" for command in commands))
    yield ""
    what = f"{len(plan.creations)} to create" if plan.creations else "the cluster exists"
    if plan.runtime == "none":
        what = f"form a cluster of {plural(len(plan.nodes), 'server')}"
    yield f"Plan: {what}. Nothing was changed."


def timeline_lines(timeline: Timeline, seconds: float) -> list[str]:
    """Return a table of the phases: when each began, how long it took, and what it waited for last."""
    rows = [(phase.started, f"{phase.seconds:.2f}s", phase.title, phase.waited_for) for phase in timeline.phases]
    rows.append((seconds, "", "Ready", ""))
    lines = [(f"{at:6.2f}s", took, what, reason) for at, took, what, reason in sorted(rows, key=lambda row: row[0])]
    return columns([("     at", "took", "what", "waited for"), *lines])


def what_runs(plan: Plan) -> str:
    return f"{plan.server.path} ({plan.server})" if plan.network else str(plan.server)


def _creation_lines(plan: Plan) -> Iterable[str]:
    """Describe what is created in addition to the nodes, which have their own table. Each kind has one line."""
    names = {node.name for node in plan.nodes}
    alike: dict[str, list[Creation]] = {}
    for creation in plan.creations:
        if creation.name not in names or creation.kind == "folder":
            alike.setdefault(creation.kind, []).append(creation)
    for kind, found in alike.items():
        if len(found) == 1:
            yield f"{kind} {found[0].name}: {found[0].detail}"
        else:
            yield f"{len(found)} {kind}s {found[0].name} to {found[-1].name}"


def _published(plan: Plan) -> Iterable[str]:
    """Describe which ports of the engine's machine lead to the servers."""
    bus_ports = {node.addresses.bus_port for node in plan.nodes}
    ports: dict[str, set[str]] = {}
    for node in plan.nodes:
        for each in node.container.published if node.container else ():
            ports.setdefault(each.host, set()).add("bus" if each.port in bus_ports else "data")
    for host, kinds in ports.items():
        where = "the address that containers call host-gateway" if host == HOST_GATEWAY else host
        yield f"{' and '.join(sorted(kinds, reverse=True))} ports on {where}"
    if plan.network and not ports:
        yield "no ports"


def _title(plan: Plan) -> str:
    return f'Cluster "{plan.name}"' if plan.runtime != "none" else "Cluster of the given servers"


def status_rows(status: Status) -> list[str]:
    rows = [(n.name, n.role or "?", *_where(n), _serves(n.slots, n.primary), n.zone) for n in status.nodes]
    return columns([HEADINGS, *rows])


def _where(node: Addressed) -> tuple[str, str]:
    """Return the address for clients on this machine, and the announced one. Either is "" if it would be a repetition.

    External servers are named by their addresses. Announced addresses are often those that clients use anyway.
    """
    address, announced = node.addresses.host, node.addresses.announced
    return "" if str(address) == node.name else str(address), str(announced) if announced not in (None, address) else ""


def status_text(status: Status, style: Style, verbose: int = 0) -> Iterable[str]:
    """Describe a status for people: a table of the nodes, then what is wrong.

    The table fits in 80 columns if names are not too long. With `verbose` it also has every slot range, the announced
    addresses and the node ids.
    """
    health = style.paint("healthy", fg="green") if status.healthy else style.paint("not healthy", fg="red")
    if len(status.stopped) == len(status.nodes):
        yield stopped_text(status)
        return
    if not status.healthy:
        yield _serving(status)
    answering = len(status.nodes) - len(status.agreement.of("silent"))
    yield f'Cluster "{status.name}" is {health}: {answering} of {plural(len(status.nodes), "node")} answered'
    yield ""
    rows: list[Sequence[str]] = [("NODE", "ROLE", "HEALTH", "ADDRESS", "SLOTS / PRIMARY", "ZONE", "ANNOUNCED", "ID")]
    marks, silent = _health_marks(status), {doubt.node for doubt in status.agreement.of("silent")}
    for node in status.nodes:
        # If a primary is down and has no slots, a replica has taken over from it. It will return as a replica.
        replaced = node.name in silent and node.role == "primary" and not node.slots
        mark = f"{style.failed} {marks[node.name]}" if node.name in marks else f"{style.done} ok"
        address, announced = _where(node)
        serves = _serves(node.slots, node.primary, most=0 if verbose else 2)
        more = (announced, node.id[:8]) if verbose else ("", "")
        rows.append((node.name, "-" if replaced else node.role or "?", mark, address, serves, node.zone, *more))
    yield from columns(rows)
    if problems := list(_problems(status, style)):
        yield ""
        yield from problems
    if status.faults:
        yield from ("", *status.faults, f"Undo it: `valkey-bootstrap heal {status.name}`")
    elif status.stopped and not status.unfinished:
        yield from ("", f"Start what is stopped: `valkey-bootstrap start {status.name}`")
    if warnings := [text for text in (*map(str, status.gaps), status.unfinished) if text]:
        yield from ("", *(f"{style.paint('warning:', fg='yellow')} {text}" for text in warnings))


def stopped_text(status: Status) -> str:
    """Describe a cluster whose servers are all stopped, in one line."""
    rest = f": {status.unfinished}" if status.unfinished else f". Start it: `valkey-bootstrap start {status.name}`"
    return f'Cluster "{status.name}" is stopped{rest}'


def _serving(status: Status) -> str:
    """Return whether clients can work, in one line."""
    if status.unserved:
        return f"Clients cannot use all slots: {status.unserved}"
    replaced = [name for name in status.stopped if name in status.successors]
    told = [f"{name} is stopped; {status.successors[name]} took over" for name in replaced]
    if others := [name for name in status.stopped if name not in replaced]:
        told.append(f"{listing(others)} {'is' if len(others) == 1 else 'are'} stopped")
    return " ".join(["All slots are served.", *(f"{text}." for text in told)])


def _health_marks(status: Status) -> dict[str, str]:
    """Return a short text for each node that has a problem: node name -> what is wrong."""
    doubts = status.agreement.doubts
    # A node that reports another one as failing has no problem itself.
    found = {doubt.about if doubt.kind == "flag" else doubt.node: "not ok" for doubt in doubts}
    silent = {doubt.node: "no answer" for doubt in doubts if doubt.kind == "silent"}
    return found | silent | dict.fromkeys(status.stopped, "stopped")


def _problems(status: Status, style: Style) -> Iterable[str]:
    """Describe what is wrong. Nodes with the same problem share a line."""
    alike: dict[str, list[str]] = {}
    # The table and the first line name the stopped nodes.
    for doubt in (doubt for doubt in status.agreement.doubts if doubt.node not in status.stopped):
        alike.setdefault(doubt.text, []).extend([doubt.node] if doubt.node else [])
    for text, nodes in alike.items():
        yield from style.folded(f"{style.bullet} {listing(nodes, 8)}{': ' if nodes else ''}{text}")


# Printed commands read the password from its file or from the environment, and never contain it.


def _python_arguments(login: Credentials) -> str:
    """Return the arguments of redis-py's cluster client for login and TLS."""
    found = [f', username="{login.username}"'] if login.username else []
    if login.user:
        kept = f"open({login.password_file!r}).readline().rstrip('\\n')"
        found.append(f", password={kept if login.password_file else f'os.environ[{PASSWORD_VARIABLE!r}]'}")
    if login.tls:
        files = {"ssl_ca_certs": login.ca_file, "ssl_certfile": login.certificate, "ssl_keyfile": login.key}
        found += [", ssl=True", *(f", {name}={file!r}" for name, file in files.items() if file)]
    return "".join(found)


def created_text(status: Status, plan: Plan, *, program: str, where: str) -> Iterable[str]:
    """Describe a cluster that is ready: a table of its nodes, and commands that work as they are printed.

    Args:
        where: the flags that this program needs to find the cluster again; "" if it needs none.
    """
    yield from status_rows(status)
    yield ""
    first = status.nodes[0].addresses.host
    # Ports are the same inside and outside of containers.
    remap = "" if status.nodes[0].addresses.routed else f', address_remap=lambda node: ("{first.host}", node[1])'
    replica = _replica_with("key", status)
    login = status.credentials
    variable, cli = login.cli_variable, f"{plan.server.cli} {login.cli_flags()}"
    lines = [
        (
            "python",
            f'redis.cluster.RedisCluster(host="{first.host}", port={first.port}{_python_arguments(login)}{remap})',
        ),
        ("shell", f"{variable}{cli}-c -h {first.host} -p {first.port}"),
        *_container_lines(plan, login),
    ]
    if replica:
        there = f"-h {replica.host} -p {replica.port}"
        lines.append(("replica", f"(echo READONLY; echo GET key) | {variable}{cli}{there}"))
    if login.password_file and status.runtime != "none":
        lines.append(("password", f"cat {shlex.quote(login.password_file)}"))
    if status.runtime != "none":
        lines += [
            ("status", f"{program} status {status.name}{where}"),
            ("delete", f"{program} delete {status.name}{where}"),
        ]
    yield from columns([("", ""), *lines])[1:]


def _container_lines(plan: Plan, login: Credentials) -> Iterable[tuple[str, str]]:
    """Return a command for a client in the first node's container, and one for a client in a new container."""
    if plan.network is None or plan.announcement is None:
        return
    node, cli = plan.nodes[0], f"{plan.server.cli} {login.cli_flags(f'{DATA_FOLDER}/{CA_FILE}')}"
    inside = node.addresses.network
    # A client in a container cannot follow redirections to addresses that only work on this machine.
    follow = "-c " if inside else ""
    variable = "-e REDISCLI_AUTH " if login.user else ""
    yield "exec", f"{login.cli_variable}docker exec {variable}-it {node.name} {cli}{follow}-p {node.port}"
    if inside is None:
        return
    options = f"--network {plan.network.name} " if plan.announcement.strategy != "gateway" else ""
    options += "".join(f"--add-host {name}:{address} " for name, address in plan.announcement.mapping)
    # The client asks for the password, since `docker inspect` would show it as a variable of the container.
    ask = "--askpass " if login.user else ""
    if login.ca_file:
        options += f"-v {shlex.quote(login.ca_file)}:/{CA_FILE}:ro "
    there = f"{plan.server.cli} {login.cli_flags(f'/{CA_FILE}')}{ask}-c -h {inside.host} -p {inside.port}"
    yield "network", f"docker run --rm -it {options}{plan.server.path} {there}"


def _replica_with(key: str, status: Status) -> Address | None:
    """Return the address of a replica that can read a key. Replicas of other primaries would only answer MOVED."""
    slot = key_slot(key)
    owner = next((n.name for n in status.nodes if any(first <= slot <= last for first, last in n.slots)), None)
    return next((n.addresses.host for n in status.nodes if owner and n.primary == owner), None)


def environment(name: str, nodes: Sequence[Addressed], login: Credentials) -> dict[str, str]:
    """Return the environment variables with which clients find a cluster. Variables that do not apply are empty.

    They name the file with the password, and never contain the password itself.
    """
    first = nodes[0].addresses.host
    return {
        "VALKEY_CLUSTER_NAME": name,
        "VALKEY_CLUSTER_NODES": hosts_line(nodes),
        "VALKEY_HOST": first.host,
        "VALKEY_PORT": str(first.port),
        "VALKEY_URL": f"{'rediss' if login.tls else 'redis'}://{first}",
        "VALKEY_USERNAME": login.user or "",
        "VALKEY_PASSWORD_FILE": login.password_file,
        "VALKEY_CA_FILE": login.ca_file,
    }


def environment_text(variables: Mapping[str, str]) -> Iterable[str]:
    """Return ``KEY=value`` lines for ``eval`` and ``$GITHUB_ENV``.

    ``$GITHUB_ENV`` takes quotes literally. So only paths are quoted, and only those that need it.
    """
    for name, value in variables.items():
        if value:
            yield f"{name}={shlex.quote(value) if name.endswith('_FILE') else value}"


def hosts_line(nodes: Sequence[Addressed]) -> str:
    """Return the addresses of the nodes as ``host:port,host:port``."""
    return ",".join(str(node.addresses.host) for node in nodes)


def records_text(records: Sequence[Record]) -> list[str]:
    """Return a table of clusters. It fits in 80 columns if names are not too long."""
    rows: list[Sequence[str]] = [("NAME", "RUNTIME", "RUNNING", "PORTS", "SERVER", "CREATED")]
    for record in records:
        running = f"{len(record.running)} of {len(record.nodes)}"
        ports = format_ranges(merge(node.port for node in record.nodes))
        created = datetime.fromisoformat(record.created_at).astimezone().strftime("%Y-%m-%d %H:%M")
        rows.append((record.name, record.runtime, running, ports, record.server, created))
    return columns(rows)


def record_dict(record: Record) -> dict[str, Any]:
    return {
        "name": record.name,
        "runtime": record.runtime,
        "server": record.server,
        "created_at": record.created_at,
        "folder": record.folder or None,
        "announce": record.announcement.strategy if record.announcement else None,
        "network": record.network.name if record.network else None,
        "running": len(record.running),
        "orphan": record.orphan,
        "nodes": [
            {
                "name": node.name,
                "index": node.index,
                "host": node.host,
                "zone": node.zone or None,
                "addresses": node.addresses.as_dict(),
                "running": node.name in record.running,
            }
            for node in record.nodes
        ],
    }


def _serves(slots: Sequence[SlotRange], primary: str | None, *, most: int = 0) -> str:
    """Return the primary of a replica, or the slots of a primary.

    Args:
        most: how many ranges to show. If there are more, only their number is shown. 0 shows all.
    """
    if primary:
        return f"of {primary}"
    return f"{count(slots)} in {len(slots)} ranges" if 0 < most < len(slots) else format_ranges(slots)
