"""Resolves deprecated argument names. Call these functions directly from a public method, so that the warning points to
the user's code."""

from __future__ import annotations

import warnings

from ..errors import IncorrectParameterError, WrongTypeError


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
