"""Sets up substitutes that no peer can refill, as after a second loss or under an earlier release."""

from bookkeeper.bookie.host import substitutes
from bookkeeper.bookie.repair.substitution import SubstitutionCheck


def substitute_regardless(monkeypatch, *, temporary=True):
    """Make bookies substitute every failed disk. Without `temporary`, they do not take it back, like release 0.3.0."""

    async def allows(*_):
        return True

    monkeypatch.setattr(SubstitutionCheck, "allows", allows)
    if not temporary:
        monkeypatch.setattr(substitutes, "set_temporary", lambda *_: None)
