"""Everything that a release offered is still there. Additions pass; removals and new required arguments fail."""

import pytest

from .record import RELEASES
from .surface import PARTS, parameters


def breaks(released, current):
    removed = {fact for fact in released - current if not fact.endswith(" required")}
    demanded = {fact for fact in current - released if fact.endswith(" required") and fact.split()[0] in released}
    return sorted(removed | demanded)


@pytest.mark.parametrize("part", PARTS)
def test_released_surface_is_kept(part):
    if part == "api":
        pytest.importorskip("pyspark")
    current = set(PARTS[part]())
    found = []
    for release in RELEASES:
        lines = (release / "surface.txt").read_text().splitlines()
        released = {line.partition(" ")[2] for line in lines if line.startswith(f"{part} ")}
        found += [f"{release.name}: {fact}" for fact in breaks(released, current)]
    assert current
    assert not found, "keep these working, as deprecated aliases if need be:\n" + "\n".join(found)


@pytest.mark.parametrize(
    ("changed", "compatible"),
    [
        (lambda a, b=1, c=2: None, True),
        (lambda a=0, b=1: None, True),
        (lambda a: None, False),
        (lambda a, b: None, False),
        (lambda a, *, b=1: None, False),
        (lambda a, c=2, b=1: None, False),
        (lambda a, b=1, *, c: None, False),
    ],
)
def test_guard_tells_additions_from_breaks(changed, compatible):
    released = {"f", *parameters("f", lambda a, b=1: None)}
    assert (not breaks(released, {"f", *parameters("f", changed)})) == compatible
