"""Makes something happen at a chosen step of an operation."""

from contextlib import contextmanager

import pytest


@contextmanager
def before(owner, name, event):
    """Await `event()` ahead of the next call of a coroutine method. Fails if there is no such call."""
    original, pending = getattr(owner, name), [event]

    async def preceded(*arguments, **keywords):
        if pending:
            await pending.pop()()
        return await original(*arguments, **keywords)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, preceded)
        yield
    assert not pending, f"{name} was not called"
