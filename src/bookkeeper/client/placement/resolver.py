"""Resolvers map the hosts of bookies to network locations (spec client §11.3).

The default runs `networkTopologyScriptFileName` with up to `networkTopologyScriptNumberArgs` IP addresses, and expects
one location for each. Any other outcome leaves those bookies at the default location. A custom `DNSToSwitchMapping` is
named as `module:Class` in `reppDnsResolverClass`, and created without arguments.
"""

from __future__ import annotations

import importlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from ...config import ClientConfiguration
from ...errors import ConfigurationError
from ...runtime import Runtime

log = logging.getLogger(__name__)

T = TypeVar("T")

SCRIPT = "ScriptBasedMapping"


class DNSToSwitchMapping(ABC):
    """Maps hosts to locations, such as `/rack1`."""

    use_host_name = False
    """Whether `resolve` receives host names instead of IP addresses."""

    async def start(self) -> None:  # noqa: B027 - most have nothing to prepare
        """Called once before `resolve`. Raise `ConfigurationError` if the resolver cannot work."""

    @abstractmethod
    async def resolve(self, names: Sequence[str]) -> Sequence[str | None]:
        """The location of each host; None for one that is not known."""

    def on_rack_change(self, listener: Callable[[Sequence[str]], None]) -> None:  # noqa: B027 - most never notice
        """Register a listener to call with the hosts whose rack has changed. An empty list means all hosts."""


class ScriptBasedMapping(DNSToSwitchMapping):
    """Resolves IP addresses to network locations by running the script `networkTopologyScriptFileName`. An address's
    location is cached until a bookie registers there again."""

    def __init__(self, runtime: Runtime, config: ClientConfiguration) -> None:
        assert config.networkTopologyScriptFileName
        self._runtime = runtime
        self._script = config.networkTopologyScriptFileName
        self._at_once = config.networkTopologyScriptNumberArgs
        self._timeout = config.networkTopologyScriptTimeoutMillis / 1000
        self._known: dict[str, str] = {}

    async def start(self) -> None:
        """Run the script without arguments, to check that it works."""
        try:
            await self._run([])
        except OSError as error:
            raise ConfigurationError(f"networkTopologyScriptFileName={self._script} does not run: {error}") from None

    async def resolve(self, names: Sequence[str]) -> Sequence[str | None]:
        unknown = [name for name in dict.fromkeys(names) if name not in self._known]
        for first in range(0, len(unknown), self._at_once):
            await self._ask(unknown[first : first + self._at_once])
        return [self._known.get(name) for name in names]

    def forget(self, names: Iterable[str]) -> None:
        """Drop the cached locations of these addresses, so that the next `resolve` runs the script for them."""
        for name in names:
            self._known.pop(name, None)

    async def _ask(self, names: Sequence[str]) -> None:
        try:
            words = await self._run(names)
        except OSError as error:
            log.warning("%s for %s: %s", self._script, " ".join(names), error)
            return
        if len(words) != len(names):
            log.warning("%s printed %d locations for %d addresses", self._script, len(words), len(names))
            return
        self._known.update(zip(names, words, strict=True))

    async def _run(self, names: Sequence[str]) -> list[str]:
        output = await self._runtime.run_program([self._script, *names], timeout=self._timeout)
        return output.decode(errors="replace").split()


def make_resolver(runtime: Runtime, config: ClientConfiguration) -> DNSToSwitchMapping | None:
    """Create the configured mapping from hosts to racks, or None if there is none. Raises `ConfigurationError`."""
    name = config.reppDnsResolverClass
    if ":" in name:
        found = load_class("reppDnsResolverClass", name, DNSToSwitchMapping)  # type: ignore[type-abstract]
        return found()
    if name.rpartition(".")[2] != SCRIPT:
        raise ConfigurationError(
            f"reppDnsResolverClass={name}: give {SCRIPT}, BookieRackAffinityMapping, or module:Class for a custom class"
        )
    if config.networkTopologyScriptFileName:
        return ScriptBasedMapping(runtime, config)
    return None


def load_class(setting: str, name: str, base: type[T]) -> type[T]:
    """Import the subclass of `base` given by `name` (`module:Class`). Raises `ConfigurationError` citing `setting`."""
    module, _, attribute = name.partition(":")
    try:
        found = getattr(importlib.import_module(module), attribute)
    except (ImportError, AttributeError) as error:
        raise ConfigurationError(f"{setting}={name}: {error}") from None
    if not (isinstance(found, type) and issubclass(found, base)):
        raise ConfigurationError(f"{setting}={name} is not a subclass of {base.__name__}")
    return found
