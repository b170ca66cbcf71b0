"""The web console of `localbookie --console`."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

from ...console.service import ConsoleOptions, serve_console
from ...processes.cluster import LocalCluster
from ...runtime.ports import free_port, is_free
from ..settings import Sources

PORT_FILE = "console.port"


def local_console(cluster: LocalCluster) -> AbstractAsyncContextManager[str]:
    """Return a context manager that serves the web console for a local cluster and yields the console's URL."""
    config = Sources(cluster.bookies[0].configuration).load(**{**cluster.settings, "metadataServiceUri": cluster.uri})
    return serve_console(cluster.runtime, config, ConsoleOptions(port=_port(cluster.directory / PORT_FILE), interval=2))


def _port(file: Path) -> int:
    """Choose the port of the last run if it is free, so that an open page recovers after a restart."""
    candidates = [ConsoleOptions().port]
    with suppress(FileNotFoundError, ValueError):
        candidates.insert(0, int(file.read_text()))
    port = next((each for each in candidates if 0 < each < 65_536 and is_free(each)), None) or free_port()
    file.write_text(f"{port}\n")
    return port
