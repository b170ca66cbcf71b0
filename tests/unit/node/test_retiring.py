"""Retiring adapts to a machine whose state changes meanwhile."""

from contextlib import nullcontext
from unittest.mock import AsyncMock

from bookkeeper.administration.bookies import BookieState
from bookkeeper.errors import UnsafeOperationError
from bookkeeper.node import machines
from bookkeeper.node.etcd.registry import View
from bookkeeper.node.join_file import JoinFile
from bookkeeper.runtime.real import RealRuntime


async def test_a_machine_that_seemed_dead_and_returns_is_drained(monkeypatch):
    states, read_only, admin, registry = {"a": "active"}, [], AsyncMock(), AsyncMock()

    def put(_source, _key, state):
        states["a"] = state.decode()
        read_only.clear()

    def decommission(bookie, *, delete_cookie, **_):
        if not delete_cookie:
            read_only.append(bookie)
            raise UnsafeOperationError("it runs")

    registry.search.return_value, registry.put.side_effect = View("b", 1, [], states, {}), put
    admin.bookies.ids.side_effect = lambda state=None: {None: ["a:1"], BookieState.READ_ONLY: read_only}.get(state, [])
    admin.bookies.decommission.side_effect = decommission
    monkeypatch.setattr(machines, "connect_admin", lambda *_, **__: nullcontext(admin))
    monkeypatch.setattr(machines, "_check_data", AsyncMock())
    monkeypatch.setattr(machines, "POLL_SECONDS", 0)
    await machines.Machines(RealRuntime(), JoinFile("c", "b", ("b",), 1, ""), None, registry).retire("a", 0, print)
    assert admin.rebalancing.run.call_args.kwargs["drain"] == {"a:1"}
    assert admin.bookies.decommission.call_args.kwargs["delete_cookie"]
    assert states == {"a": "retired"}
