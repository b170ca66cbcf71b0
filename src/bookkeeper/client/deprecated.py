"""Keeps deprecated names working: released internals of public classes, and old names of arguments.

Call the argument functions directly from a public method, so that the warning points to the user's code.
"""

from __future__ import annotations

import functools
import warnings
from abc import ABCMeta
from collections.abc import Callable
from typing import Any, ClassVar

from ..errors import IncorrectParameterError, WrongTypeError


class _HidingType(ABCMeta):  # so that a subclass can still inherit from an abstract class
    _hidden: frozenset[str]

    def __dir__(cls) -> list[str]:
        return [name for name in super().__dir__() if name not in cls._hidden]


class HidesInternals(metaclass=_HidingType):
    """Base of public classes that were released with internal members. `dir()` omits those. Subclasses declare:

    - `deprecated`: the former names of methods that now start with an underscore. Each becomes an alias that warns.
    - `internal`: members that other packages of this project use.
    """

    __slots__ = ()
    _hidden: ClassVar[frozenset[str]] = frozenset()

    def __init_subclass__(cls, deprecated: str = "", internal: str = "", **options: Any) -> None:
        super().__init_subclass__(**options)
        cls._hidden |= {*deprecated.split(), *internal.split()}
        for name in deprecated.split():
            setattr(cls, name, _alias(name, getattr(cls, f"_{name}")))

    def __dir__(self) -> list[str]:
        return [name for name in super().__dir__() if name not in self._hidden]


def _alias(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def alias(self: object, /, *args: Any, **kwargs: Any) -> Any:
        warnings.warn(f"{type(self).__name__}.{name} is internal and deprecated", DeprecationWarning, stacklevel=2)
        return getattr(self, method.__name__)(*args, **kwargs)

    return alias


def recover_argument(recover: bool, recovery: bool | None) -> bool:
    """Resolve `recover` and its alias `recovery`."""
    if recovery is None:
        return recover
    if recover and not recovery:
        raise IncorrectParameterError("recover=True contradicts recovery=False; pass only recover")
    warnings.warn("recovery= is deprecated; use recover=", DeprecationWarning, stacklevel=3)
    return recovery


def poll_timeout_argument(poll_timeout: float | None, timeout: float | None) -> float:
    """Resolve `poll_timeout` and its alias `timeout`."""
    if timeout is None:
        if poll_timeout is None:
            raise WrongTypeError("poll_timeout is required: the seconds to wait for the entry")
        return poll_timeout
    if poll_timeout is not None:
        raise WrongTypeError("timeout is a deprecated alias of poll_timeout; pass only poll_timeout")
    warnings.warn("timeout= as the polling time is deprecated; use poll_timeout=", DeprecationWarning, stacklevel=3)
    return timeout
