"""The broker's HTTP endpoints: `/metrics` for Prometheus, and `/ready` for probes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ..http_api.metrics.exposition import Exposition, Windows
from ..http_api.metrics.page import METRICS
from ..http_api.metrics.process import process_metrics
from ..security.tls import expiries
from ..streams.topics.members import Endpoint
from ..streams.topics.topic import OFFSETS_TOPIC
from ..web.messages import Reply, Request, text
from ..web.routes import Routes
from ..web.server import AdminServer
from .errors import StartConflictError
from .server import Broker

QUANTILE_WINDOW_SECONDS = 60.0


@asynccontextmanager
async def serve_metrics(broker: Broker) -> AsyncIterator[Endpoint]:
    """Serve `/metrics` and `/ready` over HTTP, and yield the server's address. Raises `ConfigurationError`."""
    runtime, address = broker.runtime, broker.config.metrics_address
    windows, started_ms = Windows(runtime.now, QUANTILE_WINDOW_SECONDS), runtime.wall_ms()

    async def metrics(_request: Request) -> Reply:
        out = Exposition(windows)
        for export in (_cluster, _clients, _authorization, _partitions, _cleaner, _groups, _transactions):
            export(broker, out)
        process_metrics(runtime.files, started_ms, out)
        return Reply(200, out.page().encode(), METRICS)

    async def ready(_request: Request) -> Reply:
        return text("OK") if broker.cluster.active else text("the broker is not registered", 503)

    host, _, port = address.rpartition(":")
    server = AdminServer(runtime, Routes({"/metrics": metrics, "/ready": ready}))
    try:
        try:
            await server.start(host.strip("[]"), int(port), "change metrics.address")
        except OSError as error:
            raise StartConflictError(error.strerror) from error
        yield Endpoint(host.strip("[]"), server.port)
    finally:
        await server.close()


def _cluster(broker: Broker, out: Exposition) -> None:
    cluster = broker.cluster
    leaders = [leader for topic in cluster.topics.values() for leader in topic.leaders[: topic.partitions]]
    out.gauge("broker_registered", cluster.active)
    out.gauge("broker_is_controller", cluster.active and cluster.controller_id == cluster.node_id)
    out.gauge("broker_cluster_brokers", len(cluster.brokers))
    out.gauge("broker_cluster_topics", len(cluster.topics.keys() - {OFFSETS_TOPIC}))
    out.gauge("broker_cluster_offline_partitions", sum(leader not in cluster.brokers for leader in leaders))
    out.gauge("broker_led_partitions", leaders.count(cluster.node_id))


def _clients(broker: Broker, out: Exposition) -> None:
    service, traffic = broker.service, broker.traffic
    out.gauge("broker_connections", len(service.connections))
    for reason, count in service.rejected.items():
        out.counter("broker_closed_connections_total", count, {"reason": reason})
    for api, stats in service.requests.items():
        if stats.succeeded or stats.failed:
            out.latency("broker_request_latency", stats, {"api": api})
    for (api, error), count in traffic.errors.items():
        out.counter("broker_partition_errors_total", count, {"api": api, "error": error})
    for name in ("records_in", "bytes_in", "bytes_out"):
        for topic, count in getattr(traffic, name).items():
            out.counter(f"broker_{name}_total", count, {"topic": topic})
    out.counter("broker_cached_bytes_out_total", traffic.cached_bytes_out)
    for name in ("receiving", "producing", "sending"):
        out.gauge("broker_memory_bytes", getattr(service, name).used, {"pool": name})
    out.gauge("broker_memory_bytes", broker.cache.used, {"pool": "tail_cache"})
    for path, expiry_ms in expiries(filter(None, [service.tls])).items():
        out.gauge("tls_certificate_expiry_timestamp_seconds", expiry_ms // 1000, {"file": path})


def _authorization(broker: Broker, out: Exposition) -> None:
    if broker.authorizer.enabled:
        out.gauge("broker_acls", len(broker.authorizer.acls or ()))
    for (kind, operation), count in broker.authorizer.denials.items():
        out.counter("broker_denials_total", count, {"resource": kind.label, "operation": operation.label})


def _partitions(broker: Broker, out: Exposition) -> None:
    partitions = broker.partitions.open.values()
    out.gauge("broker_open_partitions", len(partitions))
    out.gauge("broker_recovering_partitions", sum(not partition.end_is_known for partition in partitions))
    out.gauge("broker_unwritable_partitions", sum(partition.is_unwritable for partition in partitions))
    out.gauge("broker_producers", sum(partition.appender.producers for partition in partitions if partition.appender))
    for partition in partitions:
        if partition.end_is_known:
            labels = {"topic": partition.topic.name, "partition": str(partition.index)}
            out.gauge("broker_log_start_offset", partition.log.start, labels)
            out.gauge("broker_log_end_offset", partition.log.end, labels)
            if partition.stable.in_use and partition.stable.is_known:
                out.gauge("broker_log_stable_offset", partition.stable.offset, labels)


def _cleaner(broker: Broker, out: Exposition) -> None:
    out.gauge("broker_compaction_running", broker.cleaner.running is not None)
    out.gauge("broker_uncleanable_partitions", len(broker.cleaner.failing))
    for name, count in broker.cleaner.totals.items():
        out.counter(f"broker_compaction_{name}_total", count)


def _groups(broker: Broker, out: Exposition) -> None:
    coordinators = broker.coordinators.open.values()
    out.gauge("broker_loading_coordinators", sum(not coordinator.is_loaded for coordinator in coordinators))
    out.gauge("broker_unwritable_coordinators", sum(coordinator.is_unwritable for coordinator in coordinators))
    for coordinator in coordinators:
        for name, stored in coordinator.stored.items():
            group = coordinator.groups.get(name)
            out.gauge("broker_group_members", 0 if group is None else len(group.members), {"group": name})
            for (topic, partition), committed in stored.offsets.items():
                if topic in broker.cluster.topics and broker.cluster.topics[topic].id == committed.topic_id:
                    labels = {"group": name, "topic": topic, "partition": str(partition)}
                    out.gauge("broker_group_committed_offset", committed.offset, labels)


def _transactions(broker: Broker, out: Exposition) -> None:
    ages = [
        (max(broker.runtime.wall_ms() - each.time_ms, 0) / 1000, each.name)
        for coordinator in broker.coordinators.open.values()
        if coordinator.transactions is not None
        for each in coordinator.transactions.unfinished
    ]
    out.gauge("broker_unfinished_transactions", len(ages))
    for age, name in sorted(ages)[-1:]:
        out.gauge("broker_oldest_transaction_seconds", age, {"transactional_id": name})
