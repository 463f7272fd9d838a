"""The blocking API, for programs without an event loop.

    import valkey_bootstrap

    with valkey_bootstrap.blocking.cluster(nodes=6, replicas=1) as cluster:
        client = cluster.client()          # redis.cluster.RedisCluster
        client.set("key", "value")
        client.close()

Each call runs the asynchronous function of the same name in a thread with an event loop of its own, and waits for it.
The asynchronous functions have the same arguments, and their docstrings describe them. Observers are called in that
thread. A KeyboardInterrupt cancels the call, which cleans up before the exception is raised. In a program with an event
loop, use the asynchronous functions: the blocking ones would block the loop.

A block of `cluster` that is never left ends when Python exits.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterator, Sequence  # noqa: F401 - see below
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ContextDecorator, contextmanager
from functools import partial, update_wrapper
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, cast

from valkey_bootstrap import api
from valkey_bootstrap.api import Handle, Source, plan  # noqa: F401 - see below
from valkey_bootstrap.errors import Conflict, UsageError

# The blocking forms have the annotations of the asynchronous ones, and `typing.get_type_hints` evaluates them here.
from valkey_bootstrap.events import Observer  # noqa: F401
from valkey_bootstrap.loop_threads import ThreadedBlock
from valkey_bootstrap.loop_threads import run as run  # noqa: PLC0414 - the fixtures call `blocking.run`
from valkey_bootstrap.planning.spec import RuntimeKind  # noqa: F401
from valkey_bootstrap.reconcile.nodes import Credentials  # noqa: F401

if TYPE_CHECKING:
    from redis.asyncio.cluster import RedisCluster as AsyncRedisCluster
    from redis.cluster import RedisCluster

    from valkey_bootstrap.operations.maintain.faults import Fault
    from valkey_bootstrap.planning.addressing import Audience

__all__ = ["Cluster", "attach", "cluster", "clusters", "create", "delete", "form", "plan"]

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


# Each blocking form looks its asynchronous one up at every call, so that a subclass or a mock can replace that.


def _like(original: Callable[..., Any]) -> Callable[[F], F]:
    """Give a function of this module the name, signature and docstring of its asynchronous form."""

    def describe(function: F) -> F:
        described: Any = update_wrapper(function, original)
        described.__module__ = __name__  # where `pickle` looks for it
        described.__signature__ = inspect.signature(original)
        # From Python 3.12 on, `unittest.mock` would follow this to a coroutine function, and make an `AsyncMock`.
        del described.__wrapped__
        return function

    return describe


def _function(function: Callable[P, Awaitable[T]]) -> Callable[P, T]:
    """Return the blocking form of a function."""

    @_like(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        result: T = run(partial(getattr(api, function.__name__), *args, **kwargs))
        return result

    return call


def _method(method: Callable[Concatenate[api.Cluster, P], Awaitable[T]]) -> Callable[Concatenate[Cluster, P], T]:
    """Return the blocking form of a method. It may change the nodes, which the blocking handle then takes over."""

    @_like(method)
    def call(self: Cluster, /, *args: P.args, **kwargs: P.kwargs) -> T:
        made: T = run(partial(getattr(self._running, method.__name__), *args, **kwargs))
        self._deployment = self._running._deployment  # noqa: SLF001 - one handle
        self.created = self._running.created
        return made

    return call


class FaultBlock(ContextDecorator):
    """A fault that lasts for a block. After `async with`, the event loop and its clients keep running meanwhile."""

    def __init__(
        self, cause: Callable[[], Fault], heal: Callable[[], object], on_loop: AbstractAsyncContextManager[Fault]
    ) -> None:
        self._cause = cause
        self._heal = heal
        self._on_loop = on_loop

    def __enter__(self) -> Fault:
        try:
            return self._cause()
        except (UsageError, Conflict, TypeError):
            raise  # it was refused, and nothing is broken
        except BaseException:
            self._heal()  # the fault may be there, without its effect
            raise

    def __exit__(self, *_: object) -> None:
        self._heal()

    async def __aenter__(self) -> Fault:
        return await self._on_loop.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._on_loop.__aexit__(kind, error, traceback)


def _during(
    cause: Callable[Concatenate[Cluster, P], Fault], name: str
) -> Callable[Concatenate[Cluster, P], FaultBlock]:
    """Return the form for a block of a method that causes a fault. `name` is that of the asynchronous form."""

    def block(self: Cluster, /, *args: P.args, **kwargs: P.kwargs) -> FaultBlock:
        on_loop = getattr(self._running, name)(*args, **kwargs)
        return FaultBlock(partial(getattr(self, cause.__name__), *args, **kwargs), self.heal, on_loop)

    block.__doc__ = f"Do what `{cause.__name__}` does, and `heal` the cluster at the end of `with` or `async with`."
    return block


def _giving_cluster(function: Callable[P, Awaitable[api.Cluster]]) -> Callable[P, Cluster]:
    """Return the blocking form of a function that gives a cluster."""
    blocking_function = _function(function)

    @_like(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> Cluster:
        return Cluster(blocking_function(*args, **kwargs))

    return call


def _block(
    function: Callable[P, AbstractAsyncContextManager[api.Cluster]],
) -> Callable[P, AbstractContextManager[Cluster]]:
    """Return the form for `with` of a function for `async with`."""

    @_like(function)
    @contextmanager
    def call(*args: P.args, **kwargs: P.kwargs) -> Iterator[Cluster]:
        entered = getattr(api, function.__name__)(*args, **kwargs)
        with ThreadedBlock(entered) as running:
            yield Cluster(running)

    return call


class Cluster(Handle):
    """The handle of a running cluster; see `valkey_bootstrap.Cluster`."""

    def __init__(self, running: api.Cluster) -> None:
        super().__init__(running._deployment, running.created)  # noqa: SLF001 - the other half of one handle
        self._running = running

    def client(self, audience: Audience = "host", **options: Any) -> RedisCluster:
        """Return a new `redis.cluster.RedisCluster`. The caller closes it. `options` go to its constructor.

        Without cluster mode, it is a `redis.Redis`, which finds the present primary whenever it connects.
        """
        self._running._refuse_taken_ports()  # noqa: SLF001 - one handle
        arguments = self.connection_kwargs(audience) | options
        discovery = self._deployment.discovery
        if discovery.has_slots:
            from valkey_bootstrap.reconcile.client import blocking_cluster_client

            return blocking_cluster_client(self.endpoints(audience), **arguments)
        from valkey_bootstrap.reconcile.user_clients import blocking_primary_client

        return cast("RedisCluster", blocking_primary_client(self.name, discovery, self.endpoints(audience), arguments))

    def async_client(self, audience: Audience = "host", **options: Any) -> AsyncRedisCluster:
        """Return an asynchronous client, for code that runs in an event loop; see `valkey_bootstrap.Cluster.client`."""
        return self._running.client(audience, **options)

    status = _method(api.Cluster.status)
    doctor = _method(api.Cluster.doctor)
    wait = _method(api.Cluster.wait)
    logs = _method(api.Cluster.logs)
    call = _method(api.Cluster.call)
    failover = _method(api.Cluster.failover)
    add_node = _method(api.Cluster.add_node)
    remove_node = _method(api.Cluster.remove_node)
    rebalance = _method(api.Cluster.rebalance)
    reshard = _method(api.Cluster.reshard)
    scale = _method(api.Cluster.scale)
    reset = _method(api.Cluster.reset)
    stop = _method(api.Cluster.stop)
    start = _method(api.Cluster.start)
    restart = _method(api.Cluster.restart)
    settings = _method(api.Cluster.settings)
    configure = _method(api.Cluster.configure)
    set_users = _method(api.Cluster.set_users)
    keep_users = _method(api.Cluster.keep_users)
    change_password = _method(api.Cluster.change_password)
    retire_old_password = _method(api.Cluster.retire_old_password)
    protect_sentinels = _method(api.Cluster.protect_sentinels)
    upgrade = _method(api.Cluster.upgrade)
    save = _method(api.Cluster.save)
    load = _method(api.Cluster.load)
    kill = _method(api.Cluster.kill)
    freeze = _method(api.Cluster.freeze)
    cut = _method(api.Cluster.cut)
    partition = _method(api.Cluster.partition)
    fill_memory = _method(api.Cluster.fill_memory)
    hold_slot = _method(api.Cluster.hold_slot)
    heal = _method(api.Cluster.heal)
    killed = _during(kill, "killed")
    frozen = _during(freeze, "frozen")
    cut_off = _during(cut, "cut_off")
    partitioned = _during(partition, "partitioned")
    memory_full = _during(fill_memory, "memory_full")
    slot_held = _during(hold_slot, "slot_held")
    delete = _method(api.Cluster.delete)


cluster = _block(api.cluster)
create = _giving_cluster(api.create)
form = _giving_cluster(api.form)
attach = _giving_cluster(api.attach)
clusters = _function(api.clusters)
delete = _function(api.delete)
