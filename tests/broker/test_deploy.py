"""The broker's files in deploy/ pass their own tools, and their settings are valid. No container is run."""

import json

import yaml

from bookkeeper.cli.broker import _settings
from bookkeeper.config import ServerConfiguration
from tests.support.programs import require
from tests.test_deploy import DEPLOY, run


def advertised(command):
    overrides = [word.removeprefix("--override=") for word in command if word.startswith("--override=")]
    config = _settings(None, overrides, None, ServerConfiguration())
    return config, [(each.host, each.port) for each in config.advertised().values()]


def test_systemd_unit_and_sample_settings(tmp_path, caplog):
    unit = tmp_path / "bookkeeper-broker.service"
    unit.write_text((DEPLOY / unit.name).read_text().replace("/opt/bookkeeper/bin/bookkeeper", "/bin/true"))
    assert unit.name not in run(require("systemd-analyze"), "verify", unit).stderr
    assert [each.host for each in _settings(DEPLOY / "broker.properties", [], None, ServerConfiguration()).bound()] == [
        "127.0.0.1"
    ]
    assert not caplog.records


def test_the_compose_broker_is_reachable_from_the_host_containers_and_prometheus(caplog):
    service = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["broker"]
    config, addresses = advertised(service["command"])
    assert (addresses, service["ports"]) == ([("127.0.0.1", 9092), ("broker", 19092)], ["127.0.0.1:9092:9092"])
    (job,) = yaml.safe_load((DEPLOY / "monitoring/prometheus.yml").read_text())["scrape_configs"]
    assert job["static_configs"][1]["targets"] == [config.metrics_address.replace("0.0.0.0", "broker")]
    assert not caplog.records


def test_each_broker_of_the_helm_chart_advertises_its_own_name(tmp_path, caplog):
    helm, chart, values = require("helm"), DEPLOY / "helm/bookkeeper", tmp_path / "values.json"
    broker = {"replicas": 2, "settings": {"tail.cache.bytes": 100_000_000, "delete.topic.enable": False}}
    values.write_text(
        json.dumps(
            {
                "image": "x",
                "secretName": "s",
                "metadataServiceUri": "x://y",
                "broker": broker,
                "settings": {"allowUnauthenticatedAccess": True},
            }
        )
    )
    run(helm, "lint", "--strict", chart, "-f", values)
    rendered = yaml.safe_load_all(run(helm, "template", "r", chart, "-f", values, "-n", "n").stdout)
    objects = {(item["kind"], item["metadata"]["name"]): item["spec"] for item in rendered}
    pod = objects["StatefulSet", "r-broker"]["template"]
    config, addresses = advertised([word.replace("$(POD)", "p") for word in pod["spec"]["containers"][0]["command"]])
    assert addresses == [("p.r-broker.n.svc.cluster.local", 9092)]
    assert (config.tail_cache_bytes, config.delete_topic_enable, caplog.records) == (100_000_000, False, [])
    selected = [objects["Service", name]["selector"] == pod["metadata"]["labels"] for name in ("r-broker", "r-bookie")]
    assert selected == [True, False]
