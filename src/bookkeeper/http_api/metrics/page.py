"""Assembles the `/metrics` page of one process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...autorecovery.daemon import AutoRecovery
from ...bookie.live_settings import LiveSettings
from ...config import ServerConfiguration
from ...metadata.api import MetadataDriver
from ...runtime import Runtime, TaskScope
from ...security.tls import TlsContext, expiries
from ...web.messages import Handler, Reply, Request, text
from .autorecovery import autorecovery_metrics
from .cluster import ClusterGauges
from .exposition import METRICS, Exposition, Windows
from .loop import LoopStalls
from .process import process_metrics
from .space import SpaceGauges
from .store import StoreMonitor

if TYPE_CHECKING:
    from ...bookie.bookie import Bookie


class Metrics:
    """Collects the metrics of this process's bookie, autorecovery, event loop and cluster view."""

    def __init__(
        self, runtime: Runtime, config: ServerConfiguration, bookie: Bookie | None, settings: LiveSettings
    ) -> None:
        self.settings = settings
        self._runtime = runtime
        self._config = config
        self._bookie = bookie
        self._started_ms = runtime.wall_ms()
        self._windows = Windows(runtime.now, config.prometheusStatsLatencyRolloverSeconds)
        self.autorecovery: AutoRecovery | None = None
        """This process's autorecovery service, or None while it runs none."""
        self.tls_contexts: list[TlsContext] = [] if bookie is None else bookie.tls_contexts
        """The TLS contexts whose certificate expiry is exported, and reported to `doctor`."""
        self.stalls = LoopStalls(runtime)
        """The event loop's delays, measured from `start` until `close`."""
        self._tasks = TaskScope(runtime, "metrics")
        self._cluster = ClusterGauges(runtime, self._tasks)
        self._space = SpaceGauges(runtime, self._tasks)
        self._repair_store = StoreMonitor(runtime, self._repair_driver)
        self._store = self._repair_store if bookie is None else StoreMonitor(runtime, self._bookie_driver)

    def start(self) -> None:
        self.stalls.start()
        self._tasks.spawn(self._repair_store.run(), name="autorecovery's session")
        if self._bookie is not None:
            self._tasks.spawn(self._store.run(), name="bookie's session")

    async def close(self) -> None:
        self.stalls.stop()
        await self._tasks.close()

    def _bookie_driver(self) -> MetadataDriver | None:
        return self._bookie.metadata if self._bookie is not None and self._bookie.serving else None

    def _repair_driver(self) -> MetadataDriver | None:
        return self.autorecovery.driver if self.autorecovery is not None and self.autorecovery.running else None

    def _auditor_driver(self) -> MetadataDriver | None:
        elected = self.autorecovery is not None and self.autorecovery.auditor is not None
        return self._repair_driver() if elected and self._repair_store.connected else None

    async def autorecovery_probe(self, _request: Request) -> Reply:
        if self._repair_store.connected:
            return text("OK")
        reason = "cannot reach the metadata store" if self._repair_driver() else "is not running in this process"
        return text(f"autorecovery {reason}", 503)

    def page(self) -> str:
        """Render all metrics in Prometheus's text format."""
        out = Exposition(self._windows)
        if self._bookie is not None:
            from .bookie import bookie_metrics  # autorecovery's process does without the bookie's code

            # An unreachable store cannot report that the registration has expired.
            bookie_metrics(self._bookie, out, expired=self._store.outage_seconds * 1000 > self._config.zkTimeout)
        if self._bookie is None or self._bookie.serving:
            self._health(out)
        if self.autorecovery is not None:
            autorecovery_metrics(self.autorecovery, out, embedded=self._bookie is not None)
        for path, expiry_ms in expiries(self.tls_contexts).items():
            out.gauge("tls_certificate_expiry_timestamp_seconds", expiry_ms // 1000, {"file": path})
        out.gauge("settings_changed", len(self.settings.changed))
        out.counter("settings_changes_refused_total", self.settings.refused)
        self.stalls.export(out)
        if self._config.exposeDefaultJVMMetrics:
            process_metrics(self._runtime.files, self._started_ms, out)
        return out.page()

    def _health(self, out: Exposition) -> None:
        out.gauge("metadata_session_connected", self._store.connected)
        out.counter("metadata_session_outages_total", self._store.outages)
        if self._config.autoRecoveryDaemonEnabled or self.autorecovery is not None:
            out.gauge("autorecovery_up", self._repair_store.connected)
            out.gauge("autorecovery_is_auditor", self._auditor_driver() is not None)
            self._cluster.export(out)
            self._space.export(out)

    def endpoint(self, *methods: str) -> Handler:
        """Return a request handler that serves the metrics page for these HTTP methods."""

        async def answer(request: Request) -> Reply:
            if request.method not in methods:
                return text(f"{request.method} is forbidden. Should be GET method", 403)
            if (driver := self._auditor_driver()) is not None:
                assert self.autorecovery is not None
                self._space.refresh(self.autorecovery.client)
                await self._cluster.refresh(driver)
            else:
                self._cluster.clear()
                self._space.clear()
            return Reply(200, self.page().encode(), METRICS)

        return answer
