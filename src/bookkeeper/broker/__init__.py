"""A server that speaks Kafka's protocol and stores topics as streams (docs/concepts/broker.md, spec broker).

It needs the `broker` extra. `bookkeeper.streams.topics` reads and manages the stored topics and groups without it.
The server is imported on first use, because a node only checks its settings.
"""

import importlib.util
from typing import TYPE_CHECKING, Any

from ..errors import ConfigurationError
from ..version import install_hint
from .config import BrokerConfiguration

if TYPE_CHECKING:
    from .server import Broker

__all__ = ["Broker", "BrokerConfiguration"]

_NEEDS_EXTRA = f"the broker needs kafka-python 3: {install_hint('broker')}"

if importlib.util.find_spec("kafka") is None:
    raise ConfigurationError(_NEEDS_EXTRA)


def _load(name: str) -> Any:
    if name != "Broker":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        from .server import Broker
    except ImportError as error:
        if (error.name or "").partition(".")[0] != "kafka":
            raise
        raise ConfigurationError(_NEEDS_EXTRA) from error
    return Broker


if not TYPE_CHECKING:  # a type checker that sees this accepts any name
    __getattr__ = _load
