"""`bookkeeper.sync` has the names, arguments and defaults of the asyncio API, so that neither drifts."""

import inspect
import re

import pytest

import bookkeeper
import bookkeeper.sync
from tests.support import sync_stubs
from tests.support.site import ADMIN_GROUPS

NAMES = {name: getattr(bookkeeper.sync, name) for name in bookkeeper.sync.__all__}
CLASSES = [name for name, value in NAMES.items() if inspect.isclass(value)]

FOR_OTHER_PACKAGES = {
    "BookKeeper": {"context"},
    "Namespace": {"context"},
    "StagedSegment": {"append_bodies", "append_large"},
    "StreamWriter": {"core"},
    "TopicProducer": {"refused", "stored"},
}
"""The members of asyncio classes that only the higher layers use, on the event loop. The manual does not show them."""


def public(thing):
    return {name: getattr(thing, name) for name in dir(thing) if not name.startswith("_")}


def arguments(function):
    """`timeout` ends every blocking call. Where the asyncio call has one too, it means the same."""
    parameters = inspect.signature(function).parameters.values()
    return [(each.name, each.kind.name, each.default) for each in parameters if each.name not in ("self", "timeout")]


def attributes(kind):
    """Return the public names of a class, with those that its own methods assign to instances."""
    sources = (inspect.getsource(base) for base in kind.__mro__ if base.__module__.startswith("bookkeeper"))
    assigned = {name for source in sources for name in re.findall(r"self\.([a-z]\w*)(?:: .*)? = ", source)}
    return {*public(kind), *assigned}


def waits(function):
    returns = str(inspect.signature(function).return_annotation)
    return inspect.iscoroutinefunction(function) or returns.startswith(("Opening", "AsyncGenerator"))


@pytest.mark.parametrize("original", [*(getattr(bookkeeper, name) for name in CLASSES), *ADMIN_GROUPS])
def test_blocking_class_matches_the_asyncio_class(original):
    blocking = NAMES.get(original.__name__) or getattr(bookkeeper.sync.admin, original.__name__)
    internal = FOR_OTHER_PACKAGES.get(original.__name__, set())
    assert attributes(blocking) == attributes(original) - internal
    for key, method in public(original).items():
        if key in internal:
            continue
        if inspect.isfunction(method):
            assert arguments(getattr(blocking, key)) == arguments(method), key
            assert not waits(method) or "timeout" in inspect.signature(getattr(blocking, key)).parameters, key
        else:
            assert not inspect.isfunction(getattr(blocking, key, None)), key


@pytest.mark.parametrize("name", sorted(NAMES.keys() - set(CLASSES)))
def test_entry_points_take_the_same_arguments(name):
    assert arguments(NAMES[name]) == arguments(getattr(bookkeeper, name))


def test_everything_that_waits_has_a_blocking_equivalent():
    values = {name: getattr(bookkeeper, name) for name in bookkeeper.__all__}
    functions = {name: public(value).values() if inspect.isclass(value) else [value] for name, value in values.items()}
    waiting = {name for name, some in functions.items() if any(map(waits, filter(inspect.isfunction, some)))}
    assert waiting | {"connect"} == set(NAMES)


@pytest.mark.parametrize("module", sync_stubs.MODULES)
def test_generated_stub_is_current(module):
    stored = sync_stubs.path_of(module).read_text()
    assert stored == sync_stubs.stub_of(module), "run `python -m tests.support.sync_stubs`"


def test_derived_methods_name_existing_runners():
    for name in CLASSES:
        for key, method in inspect.getmembers(NAMES[name], inspect.isfunction):
            if via := inspect.getclosurevars(method).nonlocals.get("via"):
                assert hasattr(NAMES[name], via), f"{name}.{key}"
