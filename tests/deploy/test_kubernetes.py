"""Follows docs/deployments/kubernetes.md on a real cluster, while a Kafka client produces and consumes."""

import json
import shlex
import subprocess
from contextlib import contextmanager

import pytest

from tests.releases.record import PREVIOUS

from .cache import ROOT, conda
from .images import IMAGE, PREVIOUS_IMAGE, previous_image, project_image
from .kubernetes import NEXT_IMAGE, NODES, kubernetes
from .manual import block
from .producer import Load

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

CHART = "deploy/helm/bookkeeper"
BROKERS = "bk-broker:9092"
UPGRADE = f"helm upgrade bk {CHART} --reuse-values"
SECURED = "--set settings.certsDir=/etc/bookkeeper-secrets --set broker.settings.listeners=SASL_SSL://:9092"
ACCEPTED = "--set settings.allowUnauthenticatedAccess=true"
SMALL_REQUESTS = ",".join(
    f"{part}resources.requests.{request}"
    for part in ("", "broker.", "maintenance.")
    for request in ("cpu=10m", "memory=64Mi")
)
"""A node has only as much as this machine, which may have one core."""
TIMES = "settings.lostBookieRecoveryDelay=900,backup.intervalSeconds=15"
"""On a busy machine, a pod may take longer to restart than the default delay."""

CONNECT = """
import json, os
from bookkeeper import sync
with sync.connect(os.environ["BK_metadataServiceUri"]) as client:
"""
WRITE_LEDGERS = """
    ids = []
    for number in range(24):  # only draining can keep those with one copy
        with client.create_ledger(ensemble_size=3, write_quorum=1 + number % 2, ack_quorum=1) as writer:
            writer.append_many([b"%d" % number for number in range(9)])
            ids.append(writer.id)
    print(ids)
"""
READ_LEDGERS = """
    ensembles = []
    for ledger_id in {}:
        with client.open_ledger(ledger_id) as reader:
            assert [entry.data for entry in reader.entries()] == [b"%d" % number for number in range(9)]
        ensembles.append(client.get_ledger_metadata(ledger_id).ensembles[0])
    print(json.dumps(ensembles))
"""


class Release:
    """The release `bk`, with some closed ledgers and a running Kafka load."""

    def __init__(self, cluster):
        self.cluster, self.box = cluster, cluster.box
        self._load = None
        self._path = self.box.environ["PATH"]

    def use_helm(self, major):
        self.box.environ["PATH"] = f"{conda(f'kubernetes-helm={major}')}:{self._path}"
        assert self.box.run("helm version --short").startswith(f"v{major}.")

    def follow(self, containing, replace=None):
        return self.box.run(block("deployments/kubernetes*.md", containing, replace), 1200)

    def refused(self, command):
        code, output = self.box.attempt(command)
        assert code, output
        return output

    def install(self, chart=CHART, values="", access=ACCEPTED, image=IMAGE):
        self.cluster.add_volumes("10Gi", "20Gi", "100Gi")
        self.follow("create secret", {" --from-file=ca.crt --from-file=tls.crt --from-file=tls.key": ""})
        options = f"{chart} --timeout 15m --set {SMALL_REQUESTS},{TIMES} {values}"
        self.follow("helm install", {CHART: options, "YOUR_IMAGE": image, SECURED: access})
        self.wait_healthy()
        self._ledgers = self._python(WRITE_LEDGERS)

    def wait_healthy(self):
        self.follow("rollout status")
        if self._load:
            self._load.await_progress()
        self.box.wait(block("deployments/kubernetes*.md", "bookkeeper doctor"))

    def _python(self, body):
        code = shlex.quote(CONNECT + body)
        return json.loads(self.box.run(f"kubectl exec bk-bookie-0 -c bookie -- python -c {code}").splitlines()[-1])

    def ensembles(self):
        """Verify the closed ledgers' entries, and return their bookies."""
        return self._python(READ_LEDGERS.format(self._ledgers))

    def records(self):
        return {*self.box.run(f"python3 tests/deploy/kafka_load.py read {BROKERS}").splitlines()}

    def bookies(self):
        return json.loads(
            self.box.run("kubectl exec bk-bookie-0 -c bookie -- bookkeeper bookies list --json 2>/dev/null")
        )

    def pods(self):
        found = self.cluster.get("pods --selector app.kubernetes.io/name=bookkeeper")["items"]
        return {pod["metadata"]["name"]: pod for pod in found}

    def pod_ids(self):
        return {pod["metadata"]["uid"] for pod in self.pods().values()}

    def claims(self):
        return {
            each["metadata"]["name"]: each["status"]["capacity"]["storage"] for each in self.cluster.get("pvc")["items"]
        }

    def scale(self, arguments):
        return self.follow("scale.py", {"bk 6": f"bk {arguments}"})

    @contextmanager
    def under_load(self):
        self._load = Load(self.box, BROKERS)
        try:
            yield
            self._load.verify()
        finally:
            self._load.kill()
            self._load = None


@pytest.fixture(scope="module")
def cluster():
    with kubernetes(project_image(), previous_image()) as cluster:
        yield cluster


@pytest.fixture
def release(cluster, request):
    with cluster.namespace(request.node.name.replace("_", "-")[:30].strip("-")):
        yield Release(cluster)


def pod_of(bookie):
    return bookie.partition(".")[0]


def check_manual_scaling_is_undone(release):
    release.box.run(
        "kubectl scale statefulset bk-bookie --replicas 3; kubectl wait pod/bk-bookie-3 --for delete --timeout 10m"
    )
    release.scale("4")
    release.wait_healthy()
    assert len(release.pods()) == 4


def check_scaling_down(release):
    release.scale("3 --yes --force")  # the group's open ledger may be idle during the drain
    assert (
        {pod_of(each["bookie"]) for each in release.bookies()}
        == {*release.pods()}
        == {f"bk-bookie-{n}" for n in range(3)}
    )
    assert not [name for name in release.claims() if name.endswith("bk-bookie-3")]
    for ensemble in release.ensembles():
        assert sorted(map(pod_of, ensemble)) == sorted(release.pods())


def check_enlarging_volumes(release):
    assert "Enlarge the volumes" in release.refused(f"{UPGRADE} --set storage.ledgers.size=200Gi")
    pods = release.pod_ids()
    request = block("deployments/kubernetes*.md", "kubectl patch")
    release.box.run(request)
    release.cluster.resize_volumes()
    release.box.run(request + block("deployments/kubernetes*.md", "kubectl wait"))
    release.follow("--cascade=orphan")
    release.wait_healthy()
    assert release.pod_ids() == pods


def check_scaling_up_with_larger_volumes(release):
    release.cluster.add_volumes("20Gi", "200Gi")
    release.scale("4")
    release.wait_healthy()
    assert release.claims()["ledgers-bk-bookie-3"] == "200Gi"
    assert [(each["state"], each["total_bytes"]) for each in release.bookies()] == [("writable", 200 << 30)] * 8
    release.follow("rebalance --apply")


def check_instances_cannot_fall(release, revision_with_one):
    assert "set instances=2" in release.refused(f"{UPGRADE} --set instances=1")
    others = {name: pod["metadata"]["uid"] for name, pod in release.pods().items() if name != "bk-bookie-3"}
    release.box.run(f"helm rollback bk {revision_with_one}")
    release.box.wait("kubectl logs bk-bookie-3 -c instances | grep 'raise instances again'")
    release.follow("instances=2")
    release.wait_healthy()
    assert {*others.values()} < release.pod_ids()


def check_restoring_metadata(release):
    """The store is lost after the next backup. The bookies keep running."""
    release.follow("--cascade=foreground")
    newest = "kubectl exec bk-backup-0 -- ls /var/lib/bookkeeper/backups/metadata | grep '[.]backup$' | tail -n 1"
    for _ in range(2):  # the first may have begun earlier
        release.box.wait(f"test $({newest}) != {release.box.run(newest).strip()}")
    release.follow("kubectl cp")
    assert [*release.box.root.glob("source/metadata-backups/*.backup")]
    release.cluster.stop_store()
    release.cluster.start_store()
    release.follow("metadata restore")
    release.follow("bookies list --wait", {"--wait 4": "--wait 8"})
    release.follow("resume-gc", {"resume-gc": "resume-gc --force"})  # bookies still hold the copies that were moved
    release.follow("--reuse-values --wait")
    release.wait_healthy()


def test_helm_3_upgrades_the_released_chart_to_larger_pods(release):
    release.use_helm(3)
    archive = subprocess.check_output(["git", "archive", f"{PREVIOUS}:{CHART}"], cwd=ROOT)
    (release.box.root / "released.tar").write_bytes(archive)
    release.box.run("mkdir -p /released; tar --extract --file /released.tar --directory /released")
    release.install("/released", access="--set backup.enabled=true", image=PREVIOUS_IMAGE)
    ensembles, old_pods = release.ensembles(), release.pod_ids()
    for values in "--reuse-values", f"--set image={IMAGE}":
        assert "cannot take over" in release.refused(f"helm upgrade bk {CHART}-cluster {values}")
    assert ACCEPTED in release.refused(UPGRADE)
    with release.under_load():
        release.follow("NEW_IMAGE", {"NEW_IMAGE": f"{NEXT_IMAGE} {ACCEPTED}"})
        release.follow("instances=2")
        release.wait_healthy()
        assert not old_pods & release.pod_ids()
        assert [each["state"] for each in release.bookies()] == ["writable"] * 8
        check_instances_cannot_fall(release, revision_with_one=2)
        check_manual_scaling_is_undone(release)
        assert release.ensembles() == ensembles
        check_scaling_down(release)
        check_enlarging_volumes(release)
        release.use_helm(4)  # which keeps applying this release on the client
        check_scaling_up_with_larger_volumes(release)


def test_helm_4_runs_large_pods_through_every_procedure(release):
    release.use_helm(4)
    release.install(values="--set instances=2")
    ensembles = release.ensembles()
    assert all(len({*map(pod_of, ensemble)}) == 3 for ensemble in ensembles)
    assert sorted(pod["spec"]["nodeName"] for pod in release.pods().values()) == NODES
    with release.under_load():
        release.box.run("kubectl delete pod bk-bookie-1 bk-broker-0")
        release.wait_healthy()
        old_pods = release.pod_ids()
        release.follow("rackLabel")
        release.wait_healthy()
        assert not old_pods & release.pod_ids()
        zones = {name: f"/zone-{NODES.index(pod['spec']['nodeName'])}" for name, pod in release.pods().items()}
        assert [each["rack"] == zones[pod_of(each["bookie"])] for each in release.bookies()] == [True] * 8
        check_manual_scaling_is_undone(release)
        assert release.ensembles() == ensembles
        check_scaling_down(release)
        check_enlarging_volumes(release)
        check_scaling_up_with_larger_volumes(release)
    records = release.records()
    check_restoring_metadata(release)
    release.ensembles()
    assert release.records() == records
