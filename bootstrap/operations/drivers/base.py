"""Defines `ModeDriver`, the steps of commands that differ between topologies."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import ManagedContext, OperationContext
from valkey_bootstrap.operations.observe.polling import Tell
from valkey_bootstrap.operations.observe.status import Status
from valkey_bootstrap.operations.state.fault_kinds import FaultKind, Victims
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, Managed
from valkey_bootstrap.reconcile.rules.agreement import DoubtKind
from valkey_bootstrap.reconcile.rules.views import Views


class ModeDriver(Protocol):
    """The steps of commands that differ between topologies. The caller holds the claim on the deployment's name."""

    returns_the_lead: bool
    """Whether a primary leads again after its restart, since clients may know only its address."""

    async def start(self, ctx: ManagedContext, *, only: Collection[str] | None = None, disposable: bool = False) -> int:
        """Start the nodes that do not run, wait until they answer, and return their number.

        The record of the context must be up to date; see `start_if_stopped`. Frozen nodes work again, too.
        `disposable` says that the data will be deleted anyway.
        """

    async def prove(self, ctx: ManagedContext) -> tuple[Views, bool]:
        """Complete a deployment whose nodes run, and prove that it is ready. Return the views, and if it lacked any."""

    async def join(self, ctx: ManagedContext, names: Collection[str]) -> None:
        """Wait until these started nodes take part again. Other nodes may be stopped, or may not answer."""

    async def stop(self, cluster: Managed, running: Sequence[str], reporter: Reporter) -> tuple[str, ...]:
        """Stop running nodes, and return their names. Servers save their data first."""

    async def reach(
        self, ctx: ManagedContext, layout: Layout | None, tell: Tell, may_remain: Collection[DoubtKind] = ()
    ) -> Views:
        """Give the servers the roles of a layout without losing a write, and wait until all nodes agree.

        None keeps the present roles. `may_remain` are doubts that need not be waited for.
        """

    def hurried(self, plan: Plan, clients: Clients, reporter: Reporter) -> AbstractAsyncContextManager[object]:
        """Let servers that are in use notice each other sooner during a block."""

    async def restore_plan(self, ctx: ManagedContext, views: Views | None) -> Views:
        """Give running servers their planned roles, at the cost of their keys if that is faster.

        `views` are from the last poll, None if servers were started since.
        """

    async def pass_on_login(self, ctx: ManagedContext) -> None:
        """Give the stored login to the nodes that cannot take it while they run."""

    async def fail_over(self, ctx: OperationContext[Deployment], ref: str | int) -> Status:
        """Promote a replica, or the best replica of a primary, which may be dead."""

    def refuse_without_successor(self, cluster: Managed, victims: Victims) -> None:
        """Raise `Conflict` unless a replica can take over from each primary among the victims of a fault."""

    async def stored_primaries(self, cluster: Managed) -> Collection[str]:
        """Return the servers that are primaries according to their files."""

    async def note_roles(self, cluster: Managed) -> None:
        """Make sure that the present roles outlast a fault, whatever has changed them."""

    async def await_loss(self, ctx: ManagedContext, kind: FaultKind, victims: Victims, tell: Tell) -> Mapping[str, str]:
        """Wait until clients are served without the victims. Return each lost primary -> its successor."""
