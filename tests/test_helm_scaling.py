"""The chart's instances, scaling script and rack lookup, with a stand-in for Kubernetes that runs local processes."""

import importlib.util
import json
import os
import shutil
import ssl
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from bookkeeper import sync
from bookkeeper.config import ServerConfiguration
from bookkeeper.runtime.ports import free_port
from tests.support.certificates import Pki
from tests.support.programs import require

DEPLOY = Path(__file__).parent.parent / "deploy"
ZONE = "topology.kubernetes.io/zone"
TOKEN = "t" * 16


def render(directory, **values):
    path = directory / "values.json"
    path.write_text(json.dumps({"image": "x", "secretName": "s", "metadataServiceUri": "etcd://a:1/x", **values}))
    words = [require("helm"), "template", "bk", DEPLOY / "helm/bookkeeper", "-f", path, "--namespace", "prod"]
    words += "--set", "settings.allowUnauthenticatedAccess=true"
    return {
        each["kind"]: each
        for each in yaml.safe_load_all(subprocess.check_output(words, stderr=subprocess.PIPE))
        if each
    }


def load_script(run):
    spec = importlib.util.spec_from_file_location("scale", DEPLOY / "helm/scale.py")
    spec.loader.exec_module(script := importlib.util.module_from_spec(spec))
    script.subprocess = SimpleNamespace(run=run, PIPE=subprocess.PIPE)
    return script


def test_only_the_init_container_may_read_nodes(tmp_path):
    objects = render(tmp_path, rackLabel=ZONE)
    pod = objects["StatefulSet"]["spec"]["template"]["spec"]
    (_, init), (bookie,) = pod["initContainers"], pod["containers"]
    assert objects["ClusterRole"]["rules"] == [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}]
    assert objects["ClusterRoleBinding"]["roleRef"]["name"] == objects["ClusterRole"]["metadata"]["name"]
    assert objects["ClusterRoleBinding"]["subjects"][0]["name"] == pod["serviceAccountName"]
    assert {each["name"] for each in init["volumeMounts"]} == {each["name"] for each in pod["volumes"]}
    assert not pod["automountServiceAccountToken"]
    assert "account" not in {each["name"] for each in bookie["volumeMounts"]}
    assert {"name": "BK_reppDnsResolverClass", "value": "BookieRackAffinityMapping"} in bookie["env"]
    assert "$(" not in init["command"][-1], "Kubernetes would expand it"


def configurations(objects):
    """Return the settings of each bookie in a pod."""
    containers = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    environs = [{each["name"]: each.get("value", "") for each in container["env"]} for container in containers]
    expanded = json.loads(json.dumps(environs).replace("$(POD)", "bk-bookie-3").replace("$(NODE)", "node-7"))
    return [ServerConfiguration.from_file("empty.conf", text="", environ=environ) for environ in expanded]


@pytest.mark.parametrize(
    ("settings", "ids"),
    [
        ({}, [f"bk-bookie-3.bk-bookie.prod.svc.cluster.local:{port}" for port in (3181, 3182, 3183)]),
        ({"advertisedAddress": "$(POD).x", "bookiePort": "4000"}, [f"bk-bookie-3.x:{4000 + n}" for n in range(3)]),
        ({"bookieId": "$(POD)"}, ["bk-bookie-3", "bk-bookie-3-2", "bk-bookie-3-3"]),
    ],
)
def test_bookies_racks_and_scaling_agree_on_the_ids(tmp_path, settings, ids):
    objects = render(tmp_path, instances=3, rackLabel=ZONE, settings=settings)
    assert [each.bookieId or f"{each.advertisedAddress}:{each.bookiePort}" for each in configurations(objects)] == ids
    rack = objects["StatefulSet"]["spec"]["template"]["spec"]["initContainers"][-1]
    assert [word.replace("$(POD)", "bk-bookie-3") for word in rack["args"]] == ids
    script = load_script(lambda words, **_: subprocess.CompletedProcess(words, 0, json.dumps(objects["StatefulSet"])))
    assert script.Release(SimpleNamespace(release="bk", namespace="prod")).bookie_ids(3) == ids


def test_each_instance_has_its_own_ports_probes_and_directories(tmp_path):
    objects = render(tmp_path, instances=4)
    containers, configs = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"], configurations(objects)
    served = {each["name"]: each["port"] for each in objects["Service"]["spec"]["ports"]}
    assert len({*served.values()}) == 8
    for container, config in zip(containers, configs, strict=True):
        assert [served[each["name"]] for each in container["ports"]] == [config.bookiePort, config.httpServerPort]
        probed = {served[container[f"{kind}Probe"]["httpGet"]["port"]] for kind in ("startup", "readiness", "liveness")}
        assert probed == {config.httpServerPort}
    directories = [[mount.get("subPath") for mount in each["volumeMounts"][:2]] for each in containers]
    assert directories == [[name] * 2 for name in (None, "bookie-2", "bookie-3", "bookie-4")]
    assert sum(config.journalMaxSizeMB for config in configs) == ServerConfiguration().journalMaxSizeMB
    explicit = configurations(render(tmp_path, instances=2, settings={"journalMaxSizeMB": 77}))
    assert [config.journalMaxSizeMB for config in explicit] == [77, 77]


@pytest.mark.parametrize(
    ("values", "machine"),
    [({}, "node-7"), ({"topologyKey": ""}, None), ({"settings": {"machineId": "a-$(NODE)"}}, "a-node-7")],
)
def test_the_node_is_the_machine_unless_pods_may_share_it(tmp_path, values, machine):
    assert [config.machineId for config in configurations(render(tmp_path, instances=2, **values))] == [machine] * 2


@pytest.mark.parametrize(
    ("values", "remedy"),
    [
        *(({"instances": each}, "the number of bookies in each pod") for each in (0, -1, 1.5, "many")),
        ({"instances": 3, "settings": {"httpServerPort": 3183}}, "at least 3 apart"),
    ],
)
def test_the_chart_refuses_impossible_instances(tmp_path, values, remedy):
    with pytest.raises(subprocess.CalledProcessError) as refusal:
        render(tmp_path, **values)
    assert remedy in refusal.value.stderr.decode()


@contextmanager
def api_server(directory):
    """Serves the nodes `node-0`, `node-1`, ... in two zones, and `bare` without labels. Yields its variables."""

    class Nodes(BaseHTTPRequestHandler):
        def do_GET(self):
            node = self.path.removeprefix("/api/v1/nodes/")
            labels = {} if node == "bare" else {ZONE: f"zone-{int(node[-1]) % 2}"}
            self.send_response(200 if self.headers["Authorization"] == f"Bearer {TOKEN}" else 401)
            self.end_headers()
            self.wfile.write(json.dumps({"metadata": {"labels": labels}}).encode())

    pki, tls = Pki(directory), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pki.issue("api").combined)
    shutil.copy(pki.ca, directory / "ca.crt")
    (directory / "token").write_text(TOKEN)
    with HTTPServer(("127.0.0.1", 0), Nodes) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(server.server_port)}
        yield {**address, "ACCOUNT_DIR": str(directory)}
        server.shutdown()


class Kubernetes:
    """Runs the rendered StatefulSet. A volume claim is a directory."""

    def __init__(self, directory, api):
        self.directory, self.api, self.pods = directory, api, {}
        self.claims = directory / "claims"
        self.claims.mkdir()
        self.uri = f"sqlite://{directory}/meta.db"
        self.fail_at = None
        self.values = {"replicas": 4}
        """What Helm has recorded. A direct call of `upgrade` is a change by hand."""
        token = str(directory / "account/token")
        self.settings = {
            "bookieId": "$(POD)",
            "advertisedAddress": "127.0.0.1",
            "allowLoopback": True,
            "httpServerHost": "127.0.0.1",
            "httpServerAdminTokenPath": token,
            "httpServerReadOnlyTokenPath": token,
            "directMemoryBudgetMb": 128,
            "diskUsageThreshold": 0.999,
            "diskUsageWarnThreshold": 0.998,
            "openLedgerRereplicationGracePeriod": 1000,
        }
        self.upgrade(0)
        (init,) = self.objects["Job"]["spec"]["template"]["spec"]["containers"]
        subprocess.run(init["command"], env=self.environment(init, 0), check=True)

    def environment(self, container, ordinal):
        pod = f"bk-bookie-{ordinal}"
        return {
            "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
            "BOOKIE_CONF": str(DEPLOY / "bk_server.conf"),
            **{each["name"]: each.get("value", "").replace("$(POD)", pod) for each in container["env"]},
            **self.api,
            "NODE": f"node-{ordinal}",
            "BK_machineId": f"node-{ordinal}",
            "BK_journalDirectories": str(self.claims / f"journal-{pod}"),
            "BK_ledgerDirectories": str(self.claims / f"ledgers-{pod}"),
        }

    def upgrade(self, replicas):
        values = {"metadataServiceUri": self.uri, "settings": self.settings, "rackLabel": ZONE}
        self.objects = render(self.directory, replicas=replicas, **values)
        pod = self.objects["StatefulSet"]["spec"]["template"]["spec"]
        (_, self.init), (self.bookie,) = pod["initContainers"], pod["containers"]
        for ordinal in [each for each in self.pods if each >= replicas]:
            self.pods[ordinal].terminate()
            self.pods.pop(ordinal).wait()
        for ordinal in range(len(self.pods), replicas):
            bookies = [word.replace("$(POD)", f"bk-bookie-{ordinal}") for word in self.init["args"]]
            subprocess.run(self.init["command"] + bookies, env=self.environment(self.init, ordinal), check=True)
            port = free_port(2)
            env = self.environment(self.bookie, ordinal) | {
                "BK_bookiePort": str(port),
                "BK_httpServerPort": str(port + 1),
            }
            with (self.directory / f"{ordinal}.log").open("w") as log:
                self.pods[ordinal] = subprocess.Popen(["bookkeeper", "bookie"], env=env, stdout=log, stderr=log)

    def run(self, words, **options):
        """`subprocess.run` for the script."""
        found = None
        if self.fail_at in words:
            return subprocess.CompletedProcess(words, 137)
        match words:
            case ["kubectl", "exec", "bk-bookie-0", "-c", "bookie", "--", *command]:
                return subprocess.run(command, env=self.environment(self.bookie, 0), **options)
            case ["kubectl", "get", "statefulset", "bk-bookie", *_]:
                found = self.objects["StatefulSet"]
            case ["kubectl", "get", "pod", name, *_]:
                found = {"kind": "Pod"} if int(name[-1]) in self.pods else None
            case ["kubectl", "get", "pvc", *_]:
                found = {"items": [{"metadata": {"name": each.name}} for each in self.claims.iterdir()]}
            case ["kubectl", "delete", "pvc", *names]:
                for name in names:
                    shutil.rmtree(self.claims / name)
            case ["helm", "get", "metadata", *_]:
                found = {"name": "bk"}
            case ["helm", "get", "values", *_]:
                found = self.values
            case ["helm", "upgrade", "bk", _, "--reuse-values", "--set", setting]:
                self.values = {"replicas": int(setting.removeprefix("replicas="))}
                self.upgrade(self.values["replicas"])
            case _:
                raise AssertionError(words)
        return subprocess.CompletedProcess(words, 0, json.dumps(found) if found else "")

    def bookies(self, *options):
        words = ["bookkeeper", "bookies", "list", "--json", *options]
        rows = json.loads(subprocess.check_output(words, env=self.environment(self.bookie, 0)))
        return [(row["state"], row["rack"]) for row in rows]


@pytest.fixture
def kubernetes(tmp_path):
    with api_server(tmp_path / "account") as api:
        cluster = Kubernetes(tmp_path, api)
        try:
            yield cluster
        finally:
            cluster.upgrade(0)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_scale_down_and_up(kubernetes, monkeypatch):
    def scale(*words):
        monkeypatch.setattr(sys, "argv", ["scale.py", "bk", *words])
        return load_script(kubernetes.run).main()

    four = [("writable", f"/zone-{ordinal % 2}") for ordinal in range(4)]
    kubernetes.upgrade(4)
    assert kubernetes.bookies("--wait", "4", "--timeout", "300") == four
    written = {}
    with sync.connect(kubernetes.uri) as client:
        while len(written) < 20:  # with one copy, so that only draining can keep them
            with client.create_ledger(ensemble_size=1 + len(written) % 3, write_quorum=1, ack_quorum=1) as writer:
                written[writer.id] = [b"%d" % number for number in range(9)]
                writer.append_many(written[writer.id])
        with client.create_ledger(ensemble_size=4) as wide:
            wide.append_many([b"x"] * 4)

        assert "pass --yes" in scale("3")
        assert "stays in service" in scale("3", "--yes")
        assert kubernetes.bookies() == four
        client.delete_ledger(wide.id)

        kubernetes.fail_at = "delete"
        assert "exit code 137" in scale("3", "--yes")
        kubernetes.fail_at = None
        assert "belong to a decommissioned bookie" in scale("4")
        kubernetes.upgrade(4)  # by hand, on the old volumes
        assert kubernetes.pods[3].wait() == 2
        assert "delete its volume claims" in (kubernetes.directory / "3.log").read_text()
        kubernetes.upgrade(3)

        assert scale("3", "--yes") is None
        assert (kubernetes.bookies(), len([*kubernetes.claims.iterdir()])) == (four[:3], 6)
        assert scale("3") is None
        assert scale("4") is None
        assert kubernetes.bookies() == four
        kubernetes.upgrade(3)  # by hand
        assert scale("3", "--yes") is None
        assert (kubernetes.bookies(), kubernetes.values) == (four[:3], {"replicas": 3})
        for ledger_id, entries in written.items():
            with client.open_ledger(ledger_id) as reader:
                assert [entry.data for entry in reader.entries()] == entries

    env = kubernetes.environment(kubernetes.init, 0) | {"NODE": "bare"}
    refused = subprocess.run(kubernetes.init["command"], env=env, capture_output=True, text=True)
    assert (refused.returncode, f"has no label {ZONE}" in refused.stderr) == (1, True)
