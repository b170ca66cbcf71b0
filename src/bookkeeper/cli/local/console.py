"""The web console of `localbookie --console`."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from ...console.service import ConsoleOptions, serve_console
from ...processes.cluster import LocalCluster
from ...runtime.ports import is_free
from ..settings import Sources


def local_console(cluster: LocalCluster) -> AbstractAsyncContextManager[str]:
    """Return a context manager that serves the web console for a local cluster and yields the console's URL."""
    config = Sources(cluster.bookies[0].configuration).load(**{**cluster.settings, "metadataServiceUri": cluster.uri})
    port = ConsoleOptions().port
    return serve_console(cluster.runtime, config, ConsoleOptions(port=port if is_free(port) else 0, interval=2))
