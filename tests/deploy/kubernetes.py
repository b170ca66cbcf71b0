"""A Kubernetes cluster of several nodes in one sandbox.

Each node is a kubelet and a containerd in a mount namespace of their own. All pods share one bridge. A volume is a
tmpfs of the claimed size, and this module does a storage driver's work on it. Containers get no cgroups.
"""

from __future__ import annotations

import json
import secrets
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from .cache import conda
from .images import IMAGE
from .sandbox import Sandbox, sandbox

VERSION = "1.34"
NODES = [f"node-{number}" for number in range(4)]
ZONE = "topology.kubernetes.io/zone"

HOME = "/var/lib/cluster"
KUBECONFIG = f"{HOME}/kubeconfig"
GATEWAY = "10.244.0.1"
"""The sandbox's address on the pods' bridge, where DNS and the metadata store listen."""
API = "10.96.0.1"
"""The address of the Service `kubernetes`. All other Services are headless, so no kube-proxy is needed."""

NEXT_IMAGE = f"{IMAGE}-next"
"""Another name of the same image, to upgrade to."""

PAUSE = "localhost/pause:test"
MAKE_PAUSE_IMAGE = rf"""
mkdir {HOME}/pause && cd {HOME}/pause
tar --create --dereference --file layer.tar /usr/bin/sleep $(ldd /usr/bin/sleep | grep -o '/[^ ]*')
printf '{{"os": "linux", "architecture": "%s", "config": {{"Cmd": ["/usr/bin/sleep", "infinity"]}},
    "rootfs": {{"type": "layers", "diff_ids": ["sha256:%s"]}}}}' \
    $(dpkg --print-architecture) $(sha256sum layer.tar | cut -c-64) >config.json
echo '[{{"Config": "config.json", "RepoTags": ["{PAUSE}"], "Layers": ["layer.tar"]}}]' >manifest.json
tar --create --file ../pause.tar *
"""

CONTAINERD = f"""
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "{HOME}/cni"
"""

ADDRESSES = {
    "type": "host-local",
    "ranges": [[{"subnet": "10.244.0.0/16", "rangeStart": "10.244.1.1", "gateway": GATEWAY}]],
    "routes": [{"dst": f"{API}/32", "gw": GATEWAY}],
}
NETWORK = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "ipam": ADDRESSES}]}

KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [GATEWAY],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "healthzPort": 0,
    # A user namespace can manage neither cgroups nor the kernel's settings.
    "featureGates": {"KubeletInUserNamespace": True},
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "makeIPTablesUtilChains": False,
    # The machine's swap and free space must not affect the pods.
    "failSwapOn": False,
    "localStorageCapacityIsolation": False,
    "evictionHard": {"nodefs.available": "0%"},
    "imageGCHighThresholdPercent": 100,
}

# Many clusters cache for 30 s, so a restarted pod's name keeps its old address for a while.
COREFILE = f"""
. {{
    bind {GATEWAY}
    cache 30
    kubernetes cluster.local in-addr.arpa {{
        kubeconfig {KUBECONFIG}
        ttl 30
    }}
}}
"""

RUN_NODE = f"""
set -e
for path in /run/containerd /var/lib/containerd /var/lib/kubelet /var/log/pods /var/log/containers; do
    mkdir -p $path {HOME}/$1$path
    mount --bind {HOME}/$1$path $path
done
mount --make-rshared /
containerd --config {HOME}/containerd.toml &
until ctr version >/dev/null 2>&1; do sleep 1; done
export CONTAINERD_NAMESPACE=k8s.io
for archive in {HOME}/pause.tar $3; do ctr images import $archive; done
ctr images tag {IMAGE} {NEXT_IMAGE}
exec kubelet --kubeconfig {KUBECONFIG} --config {HOME}/kubelet.json --hostname-override $1 --address $2 --node-ip $2
"""


class Cluster:
    def __init__(self, box: Sandbox) -> None:
        self.box = box
        self._volume_numbers = count()
        self._store = 0

    def get(self, what: str):
        return json.loads(self.box.run(f"kubectl get {what} --output json 2>/dev/null"))

    def create(self, *objects: dict) -> None:
        listed = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        self.box.run(f"kubectl create --filename - <<<{shlex.quote(listed)}")

    def start_control_plane(self) -> None:
        box, token = self.box, secrets.token_hex(16)
        key, certificate = f"{HOME}/key.pem", f"{HOME}/certificate.pem"
        box.run(
            f"mount --mkdir -t tmpfs -o mode=755 tmpfs {HOME}"
        )  # each node unpacks the image, which is slow on disk
        box.write(f"{HOME}/tokens.csv", f"{token},admin,admin,system:masters\n")
        box.run(f"""
            ip link add pods address 02:00:00:00:00:01 type bridge
            ip address add {GATEWAY}/16 dev pods
            ip address add {API}/32 dev lo
            ip link set pods up
            openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=api -addext subjectAltName=IP:{API} \
                -keyout {key} -out {certificate}
            kubectl config set-cluster test --server https://{API} --certificate-authority {certificate}
            kubectl config set-credentials test --token {token}
            kubectl config set-context test --cluster test --user test
            kubectl config use-context test
        """)
        box.start("kube-etcd", f"etcd --data-dir {HOME}/etcd --unsafe-no-fsync")
        box.wait("etcdctl endpoint health")
        box.start(
            "kube-apiserver",
            f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {GATEWAY} --secure-port 443 "
            f"--tls-cert-file {certificate} --tls-private-key-file {key} --token-auth-file {HOME}/tokens.csv "
            f"--service-account-key-file {key} --service-account-signing-key-file {key} --authorization-mode RBAC "
            f"--service-account-issuer https://{API} --service-cluster-ip-range {API}/24 "
            "--kubelet-preferred-address-types InternalIP",
        )
        box.wait("kubectl get --raw /readyz")
        common = f"--kubeconfig {KUBECONFIG} --leader-elect=false --secure-port 0"
        box.start("kube-scheduler", f"kube-scheduler {common}")
        box.start(
            "kube-controller-manager",
            f"kube-controller-manager {common} --root-ca-file {certificate} --node-monitor-grace-period 1h",
        )
        box.write(f"{HOME}/Corefile", COREFILE)
        box.start("coredns", f"coredns -conf {HOME}/Corefile")

    def start_nodes(self, *images: Path) -> None:
        """Start the nodes, each in its own zone, with these image archives loaded."""
        archives = " ".join(map(str, images))
        box = self.box
        box.run(MAKE_PAUSE_IMAGE)
        box.write(f"{HOME}/containerd.toml", CONTAINERD)
        box.write(f"{HOME}/cni/pods.conflist", json.dumps(NETWORK))
        box.write(f"{HOME}/kubelet.json", json.dumps(KUBELET))
        box.write(f"{HOME}/node.sh", RUN_NODE)
        for number, node in enumerate(NODES):
            address = f"10.244.0.{10 + number}"
            box.run(f"ip address add {address}/16 dev pods")
            box.start(node, f"unshare --mount --propagation slave bash {HOME}/node.sh {node} {address} '{archives}'")
        for number, node in enumerate(NODES):
            box.wait(f"kubectl wait --for condition=Ready node/{node} --timeout 20s")
            box.run(f"kubectl label node {node} {ZONE}=zone-{number}")
        self.create(
            {
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
                "provisioner": "kubernetes.io/no-provisioner",
                "volumeBindingMode": "WaitForFirstConsumer",
                "allowVolumeExpansion": True,
            }
        )

    def add_volumes(self, *sizes: str) -> None:
        """Give each node an unused volume of each size, such as 20Gi."""
        volumes = {f"volume-{next(self._volume_numbers)}": (node, size) for node in NODES for size in sizes}
        objects = []
        for name, (node, size) in volumes.items():
            self.box.run(f"mount --mkdir -t tmpfs -o mode=755,size={size[:-1]} tmpfs {HOME}/{name}")
            on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
            spec = {
                "storageClassName": "local",
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": size},
                "local": {"path": f"{HOME}/{name}"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
            }
            objects.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
        self.create(*objects)

    def resize_volumes(self) -> None:
        """Give each claim the size that it requests."""
        for claim in self.get("pvc")["items"]:
            wanted, volume = claim["spec"]["resources"]["requests"], claim["spec"]["volumeName"]
            if wanted != claim["status"]["capacity"]:
                spec, status = (json.dumps({part: {"capacity": wanted}}) for part in ("spec", "status"))
                self.box.run(f"""
                    mount -o remount,size={wanted["storage"][:-1]} --options-source disable {HOME}/{volume}
                    kubectl patch pv {volume} --patch '{spec}'
                    kubectl patch pvc {claim["metadata"]["name"]} --subresource status --patch '{status}'
                """)

    def start_store(self) -> None:
        """Start an empty etcd, which pods reach as `etcd:2379`."""
        clients = f"--listen-client-urls http://{GATEWAY}:2379 --advertise-client-urls http://{GATEWAY}:2379"
        self.box.run(f"rm -rf {HOME}/store")
        command = f"etcd --data-dir {HOME}/store --unsafe-no-fsync --listen-peer-urls http://127.0.0.1:12380 {clients}"
        self._store = self.box.start("store", command)
        self.box.wait(f"etcdctl --endpoints {GATEWAY}:2379 endpoint health")

    def stop_store(self) -> None:
        self.box.stop(self._store)

    def use_dns(self, name: str) -> None:
        """Let the sandbox's own programs resolve names as the pods of a namespace do."""
        self.box.write("/etc/resolv.conf", f"nameserver {GATEWAY}\nsearch {name}.svc.cluster.local\n")

    @contextmanager
    def namespace(self, name: str, *, store: bool = True) -> Iterator[None]:
        """Work in a new namespace with the strictest pod security standard, and optionally a metadata store."""
        box = self.box
        self.use_dns(name)
        box.run(f"""
            kubectl create namespace {name}
            kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted
            kubectl config set-context --current --namespace {name}
        """)
        self.create(
            {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "etcd"}, "spec": {"clusterIP": "None"}},
            {
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": {"name": "etcd", "labels": {"kubernetes.io/service-name": "etcd"}},
                "addressType": "IPv4",
                "endpoints": [{"addresses": [GATEWAY]}],
                "ports": [{"port": 2379}],
            },
        )
        box.wait("kubectl get serviceaccount default")
        if store:
            self.start_store()
        try:
            yield
        finally:
            print(box.attempt("kubectl get pods,pvc --output wide; kubectl events | tail -n 40")[1])
            print(box.attempt(f"tail -n 25 {HOME}/node-*/var/log/pods/{name}_*/*/*.log | cut -c-400")[1])
            box.run(f"kubectl delete namespace {name}; kubectl delete pv --all")
            if store:
                self.stop_store()


@contextmanager
def kubernetes(*images: Path) -> Iterator[Cluster]:
    programs = conda(f"kubernetes-server={VERSION}", f"kubernetes-client={VERSION}", "coredns")
    with sandbox() as box:
        box.environ |= {"KUBECONFIG": KUBECONFIG, "PATH": f"{programs}:{box.environ['PATH']}"}
        cluster = Cluster(box)
        cluster.start_control_plane()
        cluster.start_nodes(*images)
        yield cluster
