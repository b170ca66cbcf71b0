"""Matches topics with the patterns of subscriptions. The protocol prescribes RE2, which takes linear time."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache

from ...topics.topic import is_topic_name
from ...version import install_hint
from ..errors import Code, KafkaError

MAX_PATTERN_MEMORY = 1 << 20


@lru_cache(64)
def _matcher(pattern: str) -> Callable[[str], bool]:
    try:
        import re2  # an installation from before this protocol may lack it
    except ImportError:
        message = f"the broker needs the package google-re2 for patterns: {install_hint('broker')}"
        raise KafkaError(Code.INVALID_REGULAR_EXPRESSION, message) from None
    options = re2.Options()
    options.log_errors, options.never_capture, options.max_mem = False, True, MAX_PATTERN_MEMORY
    try:
        compiled = re2.compile(pattern, options)
    except re2.error as error:
        raise KafkaError(Code.INVALID_REGULAR_EXPRESSION, f"the pattern is not valid in RE2: {error}") from None
    return lru_cache(16_384)(lambda name: is_topic_name(name) and compiled.fullmatch(name) is not None)


def matching(pattern: str, names: Iterable[str]) -> list[str]:
    """Return the topics whose whole name matches. An empty pattern matches none. Raises `KafkaError`."""
    return [*filter(_matcher(pattern), names)] if pattern else []
