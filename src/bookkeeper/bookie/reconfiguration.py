"""Applies settings that change at run time to the disk monitor and the storage of a serving bookie."""

from __future__ import annotations

from ..config import ServerConfiguration
from ..errors import ConfigurationError
from ..runtime import Runtime
from .host.disks import DiskLimits
from .live_settings import LiveSettings
from .parts import Parts


def follow_settings(runtime: Runtime, settings: LiveSettings, parts: Parts) -> None:
    def cache_bytes(config: ServerConfiguration) -> int:
        options = parts.storage.options_for(runtime, config)
        return (options.write_cache + options.read_cache) * len(parts.storage.directories)

    def check(config: ServerConfiguration) -> None:
        wanted, memory = cache_bytes(config), runtime.physical_memory()
        if wanted > max(memory, cache_bytes(settings.current)):
            raise ConfigurationError(
                f"the read and write caches would take {wanted >> 20:,} MB, but this process may use only "
                f"{memory >> 20:,} MB"
            )

    def apply(config: ServerConfiguration) -> None:
        for watch in parts.disks.watches:
            if watch is not parts.disks.journals:
                watch.limits = DiskLimits.of(config)
        parts.disks.check_soon()
        parts.storage.reconfigure(config)

    settings.follow(apply, check)
