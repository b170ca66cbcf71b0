"""Follows docs/deployments/helm*.md on a real Kubernetes cluster, while a Kafka client produces and consumes."""

import pytest

from .cache import conda
from .images import IMAGE, project_image
from .kubernetes import NEXT_IMAGE, kubernetes
from .manual import blocks
from .secure import SecureCluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

UPGRADE = "helm upgrade bk deploy/helm/bookkeeper-cluster --reuse-values"
SMALL_REQUESTS = "--set resources.requests.cpu=10m,resources.requests.memory=64Mi"
NAMESPACE = "logs"


class Release(SecureCluster):
    pages = "deployments/helm*.md"

    def __init__(self, cluster):
        super().__init__(cluster.box)
        self.cluster = cluster

    def inside(self, number, command):
        return f"kubectl exec bk-node-{number} -- {command}"

    def script(self, text):
        return text.replace(".default.svc", f".{NAMESPACE}.svc").replace("YOUR_IMAGE", f"{IMAGE} {SMALL_REQUESTS}")

    def install(self, helm):
        self.box.environ["PATH"] = f"{conda(f'kubernetes-helm={helm}')}:{self.box.environ['PATH']}"
        self.cluster.add_volumes(*["100Gi"] * 3)
        install, check, profile = steps = blocks("deployments/helm.md")[:3]
        assert len("".join(steps).splitlines()) <= 5
        self.run(install)
        self.wait(check)
        self.run(profile)

    def pods(self):
        return {pod["metadata"]["uid"] for pod in self.cluster.get("pods")["items"]}

    def shared(self):
        return self.cluster.get("secret bk-node-join")["data"]

    def refused(self, values):
        code, output = self.box.attempt(f"{UPGRADE} --set {values}")
        assert code, output
        return output


@pytest.fixture
def release():
    with kubernetes(project_image()) as cluster, cluster.namespace(NAMESPACE, store=False):
        yield Release(cluster)


def test_no_record_is_lost_when_pods_are_replaced_added_and_removed(release):
    release.install(helm=4)
    release.follow("create secret")
    pods, shared = release.pods(), release.shared()
    with release.under_load():
        release.check_credentials_are_needed()
        release.follow("replicas=4")
        assert len(release.machines()) == 4
        assert "cluster retire bk-node-3." in release.refused("replicas=3")
        release.follow("cluster retire")
        release.follow("replicas=3")
        assert len(release.machines()) == 3

        assert "Enlarge the volumes" in release.refused("storage.size=200Gi")
        release.follow("kubectl patch")
        release.cluster.resize_volumes()
        release.follow("--cascade=orphan")
        assert release.pods() == pods

        release.follow("NEW_IMAGE", {"NEW_IMAGE": f"{NEXT_IMAGE},bookies=2"})
        release.wait_healthy()
        assert not pods & release.pods()
        assert "set bookies=2" in release.refused("bookies=1")

        release.follow("helm uninstall")
        release.follow("helm install", {"--wait": "--set bookies=2,storage.size=200Gi --wait"})
        release.wait_healthy()
    assert release.shared() == shared
    records = release.records()
    release.follow("replace-ca")
    release.finish_ca_replacement()
    assert release.records() == records


def test_lost_volumes_are_recovered_and_form_no_second_cluster(release):
    release.install(helm=3)
    with release.under_load():
        release.run(f"kubectl delete secret bk-node-join; {UPGRADE}")
        release.follow("delete pvc data-bk-node-0")
        release.wait("kubectl logs bk-node-0 -c join | grep -c 'A new cluster needs bk-node-1'")
        release.load.await_progress()
        release.follow("delete pod bk-node-2")
        release.wait("kubectl logs bk-node-0 | grep -c 'the cluster has stored data on'")
        release.follow("bk-node-1 -- bookkeeper cluster refill")
    release.wait_repaired()
    records = release.records()
    release.follow("/var/lib/bookkeeper backups")
    assert [*release.box.root.glob("source/backups/*.backup")]

    for pod in "bk-node-0", "bk-node-1":
        release.follow("delete pvc data-bk-node-0", {"bk-node-0": pod})
    release.follow("stopped=true")
    release.follow("cluster recover", {"-it ": "", "cluster recover": "cluster recover --force"})
    release.follow("stopped=false")
    release.follow("resume-gc")
    assert release.records() == records
