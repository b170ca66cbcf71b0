"""Each file in deploy/ passes its own tool, and the settings in it are valid. tests/deploy runs them."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from bookkeeper.bookie.host.identity import registration
from bookkeeper.config import ServerConfiguration
from bookkeeper.console.scrape import metrics_endpoint
from bookkeeper.doctor.checks.bookies import unauthenticated_http
from bookkeeper.doctor.snapshot import Snapshot
from tests.support.programs import require

ROOT = Path(__file__).parent.parent
DEPLOY = ROOT / "deploy"
MAINTAIN = ["bookkeeper", "stream", "maintain", "--every=60", "--create"]


def run(*words, **options):
    done = subprocess.run(words, capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def settings(environ):
    assert {name[3:] for name in environ if name.startswith("BK_")} <= set(ServerConfiguration.known_keys())
    path = DEPLOY / "bk_server.conf"
    return ServerConfiguration.from_file(str(path), text=re.sub(r"(?m)^#(?=\w)", "", path.read_text()), environ=environ)


def test_sample_configuration(caplog):
    assert settings({}).ledgerStorageClass.endswith("DbLedgerStorage")
    assert not caplog.records


def test_maintenance_starts_on_a_new_cluster(tmp_path):
    assert yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["maintenance"]["command"] == MAINTAIN
    assert " ".join(MAINTAIN) in (DEPLOY / "bookkeeper-maintenance.service").read_text()
    environ = os.environ | {
        "BOOKIE_CONF": str(DEPLOY / "bk_server.conf"),
        "BK_metadataServiceUri": f"sqlite://{tmp_path}/meta.db",
    }
    run(sys.executable, "-m", "bookkeeper", "shell", "initnewcluster", env=environ)
    run(sys.executable, "-m", *(word for word in MAINTAIN if word != "--every=60"), env=environ)


@pytest.mark.parametrize("name", ["bookkeeper.service", "bookkeeper-maintenance.service", "bookkeeper-node.service"])
def test_systemd_unit(tmp_path, name):
    unit = tmp_path / name
    unit.write_text((DEPLOY / unit.name).read_text().replace("/opt/bookkeeper/bin/bookkeeper", "/bin/true"))
    assert unit.name not in run(require("systemd-analyze"), "verify", unit).stderr


def test_compose_file():
    rendered = run(require("docker-compose"), "-f", DEPLOY / "compose.yaml", "config").stdout
    bookies = {name: service for name, service in yaml.safe_load(rendered)["services"].items() if "bookie" in name}
    assert len(bookies) == 4
    for name, service in bookies.items():
        config = settings(service["environment"])
        (volume,) = service["volumes"]
        assert config.advertisedAddress == volume["source"] == name
        assert all(path.startswith(volume["target"]) for path in config.ledgerDirectories + config.journalDirectories)


def test_compose_bookies_pass_doctor_and_can_be_scraped():
    path = DEPLOY / "bk_server.conf"
    configs = {
        name: ServerConfiguration.from_file(str(path), text=path.read_text(), environ=service.get("environment", {}))
        for name, service in yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"].items()
    }
    bookies = {name: registration(config, name, 3181, "") for name, config in configs.items() if "bookie" in name}
    assert unauthenticated_http(Snapshot(services=bookies)) is None
    endpoints = [metrics_endpoint(configs["console"], bookies, name) for name in bookies]
    (job,) = yaml.safe_load((DEPLOY / "monitoring/prometheus.yml").read_text())["scrape_configs"]
    assert [f"{each.host}:{each.port}" for each in endpoints] == job["static_configs"][0]["targets"]


def test_helm_chart(tmp_path):
    helm, chart, values = require("helm"), DEPLOY / "helm/bookkeeper", tmp_path / "values.json"
    chosen = {"logSizeLimit": 100_000_000, "autoRecoveryDaemonEnabled": False, "authorizedRoles": ["a", "b"]}
    required = {"image": "x", "secretName": "s", "metadataServiceUri": "etcd://a:1;b:1/x"}
    values.write_text(json.dumps({**required, "settings": chosen}))
    run(helm, "lint", "--strict", chart, "-f", values)
    objects = {
        item["kind"]: item for item in yaml.safe_load_all(run(helm, "template", "r", chart, "-f", values).stdout)
    }
    assert objects.keys() == {"Service", "PodDisruptionBudget", "StatefulSet", "Job", "Deployment"}
    maintenance = objects["Deployment"]["spec"]["template"]
    assert maintenance["metadata"]["labels"] != objects["Service"]["spec"]["selector"]
    assert [each["command"] for each in maintenance["spec"]["containers"]] == [[*MAINTAIN, "--namespace=/streams"]]
    (container,) = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    config = settings({variable["name"]: variable.get("value") for variable in container["env"]})
    assert config.model_dump(include=set(chosen)) == chosen
    mounts = {mount["mountPath"] for mount in container["volumeMounts"]}
    assert {*config.journalDirectories, *config.ledgerDirectories} <= mounts
