"""Measured values, health gauges, and the alerts and dashboard in deploy/monitoring."""

import asyncio
import json
import re
import subprocess
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from bookkeeper import open_namespace
from bookkeeper.autorecovery import daemon
from bookkeeper.autorecovery.tiering import switching
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.broker.metrics import serve_metrics
from bookkeeper.errors import ConfigurationError
from bookkeeper.metadata.cluster_state.backup_status import BackupStatus, publish_status
from bookkeeper.metadata.cluster_state.tier_config import Tuning
from bookkeeper.runtime.ports import free_port
from tests.support.bookie import bookie_config
from tests.support.monitored import ONE_COPY, TWO_COPIES, fetch, findings, view
from tests.support.programs import require
from tests.support.waiting import until

MONITORING = Path(__file__).parents[3] / "deploy" / "monitoring"


async def test_journal_and_storage_metrics_are_measured(monitored, tmp_path):
    journals = [str(tmp_path / "j1"), str(tmp_path / "j2")]
    node = await monitored.bookie(
        "b1", journalDirectories=journals, flushInterval=600_000, ledgerStorageClass="DbLedgerStorage"
    )
    client = await monitored.client()
    async with client.create_ledger(**ONE_COPY) as ledger:
        await asyncio.gather(*(ledger.append(b"entry") for _ in range(100)))
    records = await node.metric("bookie_journal_JOURNAL_ADD_ENTRY_count", success="true")
    assert sorted(records) == [0, 101]  # with the master key
    async with client.open_ledger(ledger.id) as reader:
        await reader.read_entry(0)
        assert await node.metric("bookkeeper_server_READ_ENTRY_sum", success="true") > [0]
        assert await node.metric("bookie_read_entry_count", success="true") == [0]
        await node.bookie.parts.checkpointer.flush()
        for entry in range(3):
            await reader.read_entry(entry)
    assert await node.metric("bookie_entries_count") == [100]
    assert await node.metric("bookie_read_entry_count", success="true") > [0]
    assert await node.metric("bookie_readahead_batch_count_sum", success="true") > [0]
    await node.reports("bookie_journal_JOURNAL_FORCE_WRITE_QUEUE_SIZE", 0, 0)
    assert await node.metric("autorecovery_up") == []


async def test_a_store_outage_shows_in_gauges_and_the_probe(monitored):
    node = await monitored.bookie("b1", autoRecoveryDaemonEnabled=True)
    await node.reports("cluster_underreplicated_ledgers", 0)
    assert await node.metric("replication_auditor_NUM_LEDGERS_HAVING_NO_REPLICA_OF_AN_ENTRY") == []  # never checked
    monitored.store.down = True
    await node.reports("metadata_session_connected", 0)
    await node.reports("autorecovery_up", 0)
    assert await node.metric("cluster_underreplicated_ledgers") == []
    assert (await fetch(f"{node.url}/api/v1/autorecovery/is_ready")).status == 503
    clock = node.runtime.now
    node.runtime.now = lambda: clock() + 11  # beyond the session timeout
    assert await node.metric("bookie_SERVER_STATUS") == [-1]
    monitored.store.down = False
    await node.reports("bookie_SERVER_STATUS", 1)
    await node.reports("autorecovery_up", 1)


async def test_stopping_during_an_outage_logs_the_reason_without_a_traceback(monitored, monkeypatch, caplog):
    monkeypatch.setattr("bookkeeper.bookie.shutdown.UNREGISTER_SECONDS", 0.05)
    node = await monitored.bookie("b1")
    monitored.store.down = True
    await node.stop()
    assert "the registration will expire" in caplog.text
    assert "Traceback" not in caplog.text


async def test_autorecovery_with_invalid_settings_is_not_retried(monitored, tmp_path):
    config = bookie_config(tmp_path, reppDnsResolverClass="org.example.NoSuchResolver")
    with pytest.raises(ConfigurationError, match="cannot start autorecovery"):
        await asyncio.wait_for(daemon.run_autorecovery(monitored.runtime, config, "b1"), 60)


async def test_autorecovery_that_keeps_failing_is_not_reported_healthy(monitored, monkeypatch, caplog):
    async def broken(_):
        raise RuntimeError("injected")

    monkeypatch.setattr(daemon.ReplicationWorker, "run", broken)
    node = await monitored.bookie("b1", autoRecoveryDaemonEnabled=True)
    await until(lambda: "injected" in caplog.text)
    assert await node.metric("autorecovery_up") == [0]
    assert (await fetch(f"{node.url}/api/v1/autorecovery/is_ready")).status == 503
    await view(f"{await monitored.console()}api/cluster", lambda data: "autorecovery-down" in findings(data))


async def test_an_auditor_that_fails_is_restarted(monitored, monkeypatch):
    async def fail_once(_):
        monkeypatch.setattr(daemon.Auditor, "run", run)
        raise RuntimeError("injected")

    run = daemon.Auditor.run
    monkeypatch.setattr(daemon.Auditor, "run", fail_once)
    monkeypatch.setattr(daemon, "RETRY_SECONDS", 0.01)
    node = await monitored.bookie("b1", autoRecoveryDaemonEnabled=True)

    async def audited():
        return await node.metric("replication_auditor_AUDIT_BOOKIES_TIME_count", success="true") > [0]

    await until(audited, pause=0.1)


def test_promtool_accepts_the_rules_and_every_alert_has_a_test():
    for arguments in (["check", "config", "prometheus.yml"], ["test", "rules", "alerts_test.yml"]):
        subprocess.run([require("promtool"), *arguments], cwd=MONITORING, check=True)
    rules, tests = ((MONITORING / name).read_text() for name in ("alerts.yml", "alerts_test.yml"))
    assert set(re.findall(r"alert: (\w+)", rules)) == set(re.findall(r"alertname: (\w+)", tests))


class Prometheus:
    """A real server with the shipped rules, without their `for` periods."""

    def __init__(self, monitored, nodes, token):
        directory, self.address = monitored.directory, f"127.0.0.1:{free_port()}"
        (directory / "alerts.yml").write_text(re.sub(r"for: \w+", "for: 0s", (MONITORING / "alerts.yml").read_text()))
        targets = [{"targets": [node.url.removeprefix("http://") for node in nodes]}]
        job = {"job_name": "bookkeeper", "authorization": {"credentials": token}, "static_configs": targets}
        intervals = {"scrape_interval": "1s", "evaluation_interval": "250ms"}
        config = {"global": intervals, "rule_files": ["alerts.yml"], "scrape_configs": [job]}
        (directory / "prometheus.yml").write_text(json.dumps(config))
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={self.address}"]
        process = subprocess.Popen([require("prometheus"), *flags], cwd=directory)
        monitored.held.callback(process.wait)
        monitored.held.callback(process.kill)

    async def returns(self, query):
        """Wait until the query has a result."""

        async def result():
            with suppress(OSError):
                response = await fetch(f"http://{self.address}/api/v1/query?query={quote(query)}")
                assert response.status in (200, 503), response.text
                return response.status == 200 and response.json["data"]["result"]

        return await until(result, query, pause=0.1)

    async def fires(self, *names):
        for name in names:
            await self.returns(f'ALERTS{{alertname="BookKeeper{name}", alertstate="firing"}}')


async def used_broker(monitored):
    """Start a broker, and pass a record through it to a consumer group."""
    enter = monitored.held.enter_async_context
    namespace = await enter(open_namespace("/streams", client=await monitored.client(), create=True))
    settings = {"listeners": "PLAINTEXT://127.0.0.1:0", "metrics.address": "127.0.0.1:0"}
    broker = await enter(Broker(namespace, BrokerConfiguration.from_mapping(settings)))
    servers = {"bootstrap_servers": broker.bootstrap_servers}
    async with AIOKafkaProducer(**servers) as producer:
        await producer.send_and_wait("orders", b"record")
    async with AIOKafkaConsumer("orders", group_id="billing", auto_offset_reset="earliest", **servers) as consumer:
        await consumer.getone()
        await consumer.commit()
    return SimpleNamespace(url=f"http://{await enter(serve_metrics(broker))}")


@pytest.mark.slow
@pytest.mark.long
async def test_the_dashboard_has_data_and_incidents_reach_alerts_and_console(monitored):
    token = "t" * 16
    secured = {"httpServerReadOnlyTokenPath": monitored.token_file(token)}
    first = await monitored.bookie("b1", autoRecoveryDaemonEnabled=True, bookieRestartGracePeriodSec=0, **secured)
    first.bookie.storage.garbage_collector.force()
    second = await monitored.bookie("b2", **secured)
    async with (await monitored.client()).create_ledger(**TWO_COPIES) as ledger:
        await ledger.append(b"entry")
    third = await monitored.bookie("b3", **secured)
    now, driver = monitored.runtime.wall_ms(), (await monitored.client()).context.driver.unwrapped
    await publish_status(driver, "series", BackupStatus("host", "/backups", 1, now, now, 3600))
    prometheus = Prometheus(monitored, [first, second, third, await used_broker(monitored)], token)
    for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$job", "bookkeeper").replace("$instance", ".*")
            await prometheus.returns(query.replace("$__rate_interval", "1m"))
    await prometheus.returns('absent(ALERTS{alertname!="BookKeeperSlowJournal"})')
    console = f"{await monitored.console(**secured)}api/cluster"

    third.fill_disk()
    await view(console, lambda data: data["bookies"][2]["state"] == "read-only", token=token)
    await view(console, lambda data: any(disk["full"] for disk in data["bookies"][2]["disks"]), token=token)
    await prometheus.fires("DiskFull", "BookieReadOnly")
    await second.stop()
    await view(console, lambda data: {"lost-bookies", "last-copy", "marked"} <= findings(data), token=token)
    await prometheus.fires("ProcessDown", "BookieDown", "TooFewWritableBookies", "UnderReplicatedLedgers")
    monitored.store.down = True
    await view(console, lambda data: {"store-unreachable", "lost-bookies"} <= findings(data), token=token)
    await prometheus.fires("MetadataStoreUnreachable", "AutorecoveryDown")


async def test_entry_logs_are_reported_once_a_pass_has_measured_them(monitored):
    node = await monitored.bookie("b1", logSizeLimit=20_000)
    async with (await monitored.client()).create_ledger(**ONE_COPY) as writer:
        for _ in range(3):
            await writer.append(bytes(30_000))
            await node.bookie.parts.checkpointer.flush()
    await node.stop()
    node = await monitored.bookie("b1", logSizeLimit=20_000)
    assert await node.metric("bookie_ACTIVE_ENTRY_LOG_TOTAL") == []
    await fetch(f"{node.url}/api/v1/bookie/gc", "PUT")
    await node.reports("bookie_ACTIVE_ENTRY_LOG_TOTAL", 3)
    assert (await node.metric("bookie_ACTIVE_ENTRY_LOG_SPACE_BYTES"))[0] >= 90_000


async def test_a_bucket_shows_in_the_gauges_and_the_console(monitored, tmp_path, monkeypatch):
    monkeypatch.setattr(switching, "SETTLE_SECONDS", 0)
    node = await monitored.bookie("b1", autoRecoveryDaemonEnabled=True)
    client, url = await monitored.client(), await monitored.console()
    await node.reports("cluster_repair_enabled", 1)
    assert not await node.metric("cluster_bucket_workers")
    assert (await view(f"{url}api/cluster"))["tier"] is None

    (bucket := tmp_path / "bucket").mkdir()
    await switching.enable(client.context.driver.unwrapped, client, bucket.as_uri(), Tuning(round_seconds=0.1))
    async with client.create_ledger(**ONE_COPY) as ledger:
        await ledger.append(bytes(1000))
    await node.reports("cluster_bucket_uploaded_bytes", 1000)
    for name in re.findall(r"cluster_bucket_\w+", (MONITORING / "alerts.yml").read_text()):
        assert await node.metric(name), name
    await view(f"{url}api/cluster", lambda data: data["tier"] and data["tier"]["uploaded_bytes"] == 1000)
