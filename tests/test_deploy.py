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
ACCEPTED = {"BK_allowUnauthenticatedAccess": "true"}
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


def compose(name="compose.yaml", **environ):
    """Render a Compose file without the user's own `.env`."""
    words = require("docker-compose"), "--env-file", os.devnull, "-f", DEPLOY / name, "config"
    return subprocess.run(words, env=os.environ | environ, capture_output=True, text=True)


def test_the_image_and_the_units_refuse_to_serve_until_the_user_has_chosen(tmp_path):
    environ = os.environ | {"BK_advertisedAddress": "192.0.2.1", "BK_journalDirectories": str(tmp_path / "j")}
    environ["BK_ledgerDirectories"] = str(tmp_path / "l")
    words = sys.executable, "-m", "bookkeeper", "config", "check", "--conf", DEPLOY / "bk_server.conf"
    assert "the bookie would listen" in subprocess.run(words, env=environ, capture_output=True, text=True).stderr
    run(*words, env=environ | ACCEPTED)


def test_the_sample_configuration_repairs_scrubs_and_backs_up():
    config = ServerConfiguration.from_file(DEPLOY / "bk_server.conf")
    assert config.autoRecoveryDaemonEnabled
    assert config.localScrubInterval > 0
    assert config.metadataBackupIntervalSec > 0


def test_compose_file():
    assert "BK_allowUnauthenticatedAccess=true in deploy/.env" in compose().stderr
    rendered = compose(**ACCEPTED).stdout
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
        for name, service in yaml.safe_load(compose(**ACCEPTED).stdout)["services"].items()
    }
    bookies = {name: registration(config, name, 3181, "") for name, config in configs.items() if "bookie" in name}
    assert unauthenticated_http(Snapshot(services=bookies)) is None
    endpoints = [metrics_endpoint(configs["console"], bookies, name) for name in bookies]
    (job,) = yaml.safe_load((DEPLOY / "monitoring/prometheus.yml").read_text())["scrape_configs"]
    assert [f"{each.host}:{each.port}" for each in endpoints] == job["static_configs"][0]["targets"]


def test_helm_chart(tmp_path):
    helm, chart, values = require("helm"), DEPLOY / "helm/bookkeeper", tmp_path / "values.json"
    chosen = {"logSizeLimit": 100_000_000, "autoRecoveryDaemonEnabled": False, "authorizedRoles": ["a", "b"]}
    chosen["allowUnauthenticatedAccess"] = True
    required = {"image": "x", "secretName": "s", "metadataServiceUri": "etcd://a:1;b:1/x"}
    values.write_text(json.dumps({**required, "settings": chosen}))
    run(helm, "lint", "--strict", chart, "-f", values)
    objects = {
        item["kind"]: item for item in yaml.safe_load_all(run(helm, "template", "r", chart, "-f", values).stdout)
    }
    assert objects.keys() == {"Service", "PodDisruptionBudget", "StatefulSet", "Job", "Deployment", "NetworkPolicy"}
    maintenance = objects["Deployment"]["spec"]["template"]
    assert maintenance["metadata"]["labels"] != objects["Service"]["spec"]["selector"]
    assert [each["command"] for each in maintenance["spec"]["containers"]] == [[*MAINTAIN, "--namespace=/streams"]]
    (container,) = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    config = settings({variable["name"]: variable.get("value") for variable in container["env"]})
    assert config.model_dump(include=set(chosen)) == chosen
    mounts = {mount["mountPath"] for mount in container["volumeMounts"]}
    assert {*config.journalDirectories, *config.ledgerDirectories} <= mounts


def render(values):
    required = "image=x,secretName=s,metadataServiceUri=etcd://a:1/x"
    words = require("helm"), "template", "r", DEPLOY / "helm/bookkeeper", "--set", f"{required},{values}"
    return subprocess.run(words, capture_output=True, text=True)


def rendered(values):
    done = render(values)
    assert not done.returncode, done.stderr
    return {(item["kind"], item["metadata"]["name"]): item["spec"] for item in yaml.safe_load_all(done.stdout)}


def first_container(objects, name):
    return objects["StatefulSet", name]["template"]["spec"]["containers"][0]


@pytest.mark.parametrize(
    ("values", "server"),
    [
        ("replicas=4", "bookies"),
        ("settings.certsDir=/c,settings.tlsRequired=false", "bookies"),
        ("settings.certsDir=/c,settings.tlsClientAuthentication=false", "bookies"),
        ("settings.certsDir=/c,broker.replicas=1", "brokers"),
    ],
)
def test_the_chart_installs_no_open_server_unless_the_risk_is_accepted(values, server):
    assert f"the {server} would have no authentication" in render(values).stderr
    rendered(f"{values},settings.allowUnauthenticatedAccess=true")


def test_with_certificates_the_probes_use_https():
    objects = rendered("settings.certsDir=/c,broker.replicas=1,broker.settings.listeners=SASL_SSL://:9092")
    for container in (first_container(objects, name) for name in ("r-bookie", "r-broker")):
        assert {container[probe]["httpGet"]["scheme"] for probe in ("readinessProbe", "livenessProbe")} == {"HTTPS"}


@pytest.mark.parametrize("values", ["networkPolicy.enabled=true", "networkPolicy=null"])
def test_other_namespaces_reach_only_the_http_ports(values):
    objects = rendered(f"settings.allowUnauthenticatedAccess=true,instances=2,{values}")
    inside, outside = objects["NetworkPolicy", "r-bookie"]["ingress"]
    assert inside == {"from": [{"podSelector": {}}]}
    assert outside == {"ports": [{"port": "metrics"}, {"port": "http"}, {"port": "http-2"}]}


@pytest.mark.parametrize(("values", "has_pod"), [("replicas=4", True), ("backup.enabled=false", False)])
def test_either_a_pod_or_the_bookies_take_backups(values, has_pod):
    objects = rendered(f"settings.allowUnauthenticatedAccess=true,{values}")
    config = settings({each["name"]: each.get("value") for each in first_container(objects, "r-bookie")["env"]})
    assert (("StatefulSet", "r-backup") in objects, config.metadataBackupIntervalSec == 0) == (has_pod, has_pod)
