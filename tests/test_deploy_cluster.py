"""The files of the secure cluster in containers pass their tools, and cannot take over an earlier installation."""

import subprocess

import pytest
import yaml

from tests.support.programs import require
from tests.test_deploy import ACCEPTED, DEPLOY, compose, run

CHART = DEPLOY / "helm/bookkeeper-cluster"


def render(values):
    words = [require("helm"), "template", "bk", CHART, "--set", f"image=x,{values}"]
    return subprocess.run(words, capture_output=True, text=True)


def objects(values=""):
    return {each["kind"]: each for each in yaml.safe_load_all(render(values).stdout)}


def test_the_compose_files_share_no_project_or_volume():
    old, new = (yaml.safe_load(compose(name, **ACCEPTED).stdout) for name in ("compose.yaml", "cluster/compose.yaml"))
    assert old["name"] != new["name"]
    assert not {each["name"] for each in old["volumes"].values()} & {each["name"] for each in new["volumes"].values()}
    assert [port["host_ip"] for each in new["services"].values() for port in each["ports"]] == ["127.0.0.1"] * 3


def test_the_charts_have_one_version():
    assert len({yaml.safe_load(path.read_text())["version"] for path in DEPLOY.glob("helm/*/Chart.yaml")}) == 1


def test_settings_reach_the_node_and_the_token_does_not():
    run(require("helm"), "lint", "--strict", CHART, "--set", "image=x")
    found = objects("settings.broker.num.partitions=6,settings.logSizeLimit=100000000,options={--console}")
    (node,) = found["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    assert node["command"][-3:] == ["--set=broker.num.partitions=6", "--set=logSizeLimit=100000000", "--console"]
    assert [each["name"] for each in node["volumeMounts"]] == ["data", "tmp"]
    assert [each["resourceNames"] for each in found["Role"]["rules"]] == [[found["Secret"]["metadata"]["name"]]]


def test_scaling_restarts_no_pod():
    assert objects()["StatefulSet"]["spec"]["template"] == objects("replicas=5")["StatefulSet"]["spec"]["template"]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("metadataServiceUri=etcd://etcd:2379/ledgers", "use the chart deploy/helm/bookkeeper"),
        ("replicas=2", "3 or more"),
        ("bookies=many", "number of bookies"),
        ("stopped=no", "true or false"),
        ("image=", "set image"),
    ],
)
def test_the_chart_refuses_wrong_values(values, message):
    done = render(values)
    assert done.returncode
    assert message in done.stderr


@pytest.mark.parametrize(
    ("chart", "required"),
    [
        ("bookkeeper-cluster", "image=x"),
        ("bookkeeper", "image=x,secretName=s,metadataServiceUri=etcd://a/x,settings.allowUnauthenticatedAccess=true"),
    ],
)
def test_the_access_to_a_bucket_reaches_the_servers(chart, required):
    values = "bucket.secretName=keys,bucket.endpoint=https://s3.test,bucket.region=r1,serviceAccount.annotations.role=r"
    rendered = run(require("helm"), "template", "bk", DEPLOY / "helm" / chart, "--set", f"{required},{values}").stdout
    found = {each["kind"]: each for each in yaml.safe_load_all(rendered)}
    pod = found["StatefulSet"]["spec"]["template"]["spec"]
    (server,) = pod["containers"]
    variables = {each["name"]: each.get("value") for each in server["env"]}
    assert (variables["AWS_ENDPOINT_URL"], variables["AWS_REGION"]) == ("https://s3.test", "r1")
    assert server["envFrom"] == [{"secretRef": {"name": "keys"}}]
    assert found["ServiceAccount"]["metadata"] == {"name": pod["serviceAccountName"], "annotations": {"role": "r"}}


@pytest.mark.parametrize(("name", "server"), [("compose.yaml", "bookie1"), ("cluster/compose.yaml", "node1")])
def test_compose_passes_the_credentials_for_a_bucket(tmp_path, name, server):
    (tmp_path / "compose.yaml").write_text((DEPLOY / name).read_text())
    (tmp_path / "bucket.env").write_text("AWS_ACCESS_KEY_ID=dummy\n")
    services = yaml.safe_load(compose(tmp_path / "compose.yaml", **ACCEPTED).stdout)["services"]
    assert services[server]["environment"]["AWS_ACCESS_KEY_ID"] == "dummy"


def test_the_pod_that_creates_a_cluster_gets_the_bucket_to_start_from():
    def joining(values):
        return objects(f"bucket.secretName=keys,{values}")["StatefulSet"]["spec"]["template"]["spec"]["initContainers"][
            0
        ]

    drill = joining("fromBucket.url=s3://logs/production,fromBucket.drill=true")
    assert {"--from-bucket=s3://logs/production", "--drill"} <= {*drill["command"]}
    assert "--force" not in drill["command"]
    assert drill["envFrom"] == [{"secretRef": {"name": "keys"}}]
    assert "envFrom" not in joining("fromBucket.url=")
