"""The broker's HTTP endpoints: `/metrics` for Prometheus, and `/ready` and `/heartbeat` for probes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from ..config import ServerConfiguration
from ..http_api.metrics.exposition import METRICS, Exposition, Windows
from ..http_api.metrics.process import process_metrics
from ..http_api.supervised import serve_supervisor
from ..runtime.steps import one_by_one
from ..security.handshake import printable
from ..security.tls import expiries
from ..topics.members import Endpoint
from ..topics.topic import OFFSETS_TOPIC
from ..web.messages import Reply, Request, text
from .errors import StartConflictError
from .groups.metrics import group_metrics
from .server import Broker
from .startup import http_server, metrics_endpoint

QUANTILE_WINDOW_SECONDS = 60.0


@asynccontextmanager
async def serve_metrics(broker: Broker, settings: ServerConfiguration | None = None) -> AsyncIterator[Endpoint]:
    """Serve the metrics and probes, and yield the server's address. Raises `ConfigurationError`."""
    runtime = broker.runtime
    windows, started_ms = Windows(runtime.now, QUANTILE_WINDOW_SECONDS), runtime.wall_ms()

    async def metrics(_request: Request) -> Reply:
        out = Exposition(windows)
        await broker_metrics(broker, out)
        process_metrics(runtime.files, started_ms, out)
        return Reply(200, out.page().encode(), METRICS)

    async def ready(_request: Request) -> Reply:
        is_well = broker.cluster.active or broker.cluster.demoted  # its machine's bookies must stay in service
        return text("OK") if is_well else text("the broker is not registered", 503)

    async def heartbeat(_request: Request) -> Reply:
        return text("OK")

    handlers = {"/metrics": metrics, "/ready": ready, "/heartbeat": heartbeat}
    server = http_server(runtime, broker.config, settings or ServerConfiguration(), handlers)
    address = metrics_endpoint(broker.config)
    async with AsyncExitStack() as held:
        held.push_async_callback(server.close)
        serve_supervisor(runtime, handlers, held)
        try:
            await server.start(address.host, address.port, "change metrics.address")
        except OSError as error:
            raise StartConflictError(error.strerror) from error
        yield Endpoint(address.host, server.port)


async def broker_metrics(broker: Broker, out: Exposition) -> None:
    """Export all metrics except those of the process."""
    for export in (_cluster, _clients, _authorization, _cleaner, _transactions):
        export(broker, out)
    for export_many in (_topics, _partitions, _heaviest_clients):
        await export_many(broker, out)
    await group_metrics(broker.coordinators.open.values(), broker.cluster.topics, out)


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
    out.counter("broker_cached_bytes_out_total", traffic.cached_bytes_out)
    for name in ("receiving", "producing", "sending"):
        out.gauge("broker_memory_bytes", getattr(service, name).used, {"pool": name})
    out.gauge("broker_memory_bytes", broker.cache.used, {"pool": "tail_cache"})
    for path, expiry_ms in expiries(filter(None, [service.tls])).items():
        out.gauge("tls_certificate_expiry_timestamp_seconds", expiry_ms // 1000, {"file": path})


async def _heaviest_clients(broker: Broker, out: Exposition) -> None:
    """Export the totals of the few clients that have lately used the broker most."""
    out.gauge("broker_clients", len(broker.service.accounts))
    exported = set()
    for account in await broker.service.accounts.heaviest():
        user = printable(account.client.user)
        client_id = printable(account.client.client_id)
        if (user, client_id) in exported:  # long names are cut, and so can become equal
            continue
        exported.add((user, client_id))
        labels = {"user": user, "client_id": client_id}
        out.counter("broker_client_produced_bytes_total", account.produced_bytes, labels)
        out.counter("broker_client_fetched_bytes_total", account.fetched_bytes, labels)
        out.counter("broker_client_request_seconds_total", account.request_seconds, labels)
        out.counter("broker_client_throttled_seconds_total", account.throttled_seconds, labels)


def _authorization(broker: Broker, out: Exposition) -> None:
    if broker.authorizer.enabled:
        out.gauge("broker_acls", len(broker.authorizer.acls or ()))
    for (kind, operation), count in broker.authorizer.denials.items():
        out.counter("broker_denials_total", count, {"resource": kind.label, "operation": operation.label})


async def _topics(broker: Broker, out: Exposition) -> None:
    for name in ("records_in", "bytes_in", "bytes_out"):
        async for topic, count in one_by_one(getattr(broker.traffic, name).items()):
            out.counter(f"broker_{name}_total", count, {"topic": topic})


async def _partitions(broker: Broker, out: Exposition) -> None:
    out.gauge("broker_open_partitions", len(broker.partitions.open))
    recovering = unwritable = producers = 0
    async for partition in one_by_one(broker.partitions.open.values()):
        recovering += not partition.end_is_known
        unwritable += partition.is_unwritable
        producers += partition.appender.producers if partition.appender else 0
        if partition.end_is_known:
            labels = {"topic": partition.topic.name, "partition": str(partition.index)}
            out.gauge("broker_log_start_offset", partition.log.start, labels)
            out.gauge("broker_log_end_offset", partition.log.end, labels)
            if partition.stable.in_use and partition.stable.is_known:
                out.gauge("broker_log_stable_offset", partition.stable.offset, labels)
    out.gauge("broker_recovering_partitions", recovering)
    out.gauge("broker_unwritable_partitions", unwritable)
    out.gauge("broker_producers", producers)


def _cleaner(broker: Broker, out: Exposition) -> None:
    out.gauge("broker_compaction_running", broker.cleaner.running is not None)
    out.gauge("broker_uncleanable_partitions", len(broker.cleaner.failing))
    for name, count in broker.cleaner.totals.items():
        out.counter(f"broker_compaction_{name}_total", count)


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
