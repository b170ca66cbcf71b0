"""The systemd steps of docs/deployments/systemd.md, on a machine that boots a real systemd.

etcd, two more bookies and the Kafka clients run outside it, so they keep running while it is down.
"""

import subprocess
import time

import pytest

from .cache import ROOT, wheels
from .manual import block
from .producer import Load
from .systemd import machine

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

ADDRESS, PEERS = "10.0.0.1", ("10.0.0.2", "10.0.0.3")
STORE = "10.0.0.9:2379"
URI = f"etcd://{STORE}/ledgers"
BOOKKEEPER = "/opt/bookkeeper/bin/bookkeeper"
DISKS = ("journal", "ledgers")
SERVICES = ("bookkeeper", "bookkeeper-maintenance", "bookkeeper-broker")
ACCEPTED = "allowUnauthenticatedAccess=true"
RELEASED, UPGRADED = "ae37a9b8", "/opt/bookkeeper-new/bin/bookkeeper"


class Site:
    """A machine on which the section "Install" has been followed, and the servers around it."""

    def __init__(self, host, clone="/source"):
        self.host, self.outside = host, host.outside
        for address in (ADDRESS, *PEERS, STORE.partition(":")[0]):
            self.outside.run(f"ip address add {address}/32 dev lo")
        self.start_store()
        # Compiling takes minutes, and the image's test covers it.
        host.environ |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels()), "BOOKKEEPER_COMPILED": "0"}
        host.run(f"cd {clone}\n" + block("deployments/systemd.md", "useradd"), seconds=1200)
        host.write("/etc/fstab", "".join(f"/disks/{disk} /var/lib/bookkeeper/{disk} none bind\n" for disk in DISKS))
        host.run("mkdir -p /{disks,var/lib/bookkeeper}/{journal,ledgers}; systemctl daemon-reload; mount --all")
        host.run(block("deployments/systemd.md", "/var/lib/bookkeeper{"))

    def step(self, containing, address=ADDRESS):
        """Return a block of the manual, after the one that sets its variables."""
        variables = {"etcd://host1:2379;host2:2379;host3:2379/ledgers": URI, "=host1": f"={address}"}
        variables |= {"certsDir=/etc/bookkeeper/certs": ACCEPTED, "SASL_SSL": "PLAINTEXT"}
        return block("deployments/systemd.md", "ADDRESS=host1", variables) + block("deployments/systemd.md", containing)

    def follow(self, *steps, address=ADDRESS):
        for containing in steps:
            self.host.run(self.step(containing, address))

    def start_store(self):
        urls = f"--listen-client-urls http://{STORE} --advertise-client-urls http://{STORE}"
        self.store = self.outside.start("etcd", f"etcd --data-dir /srv/etcd {urls}")
        self.outside.wait(f"curl --fail {STORE}/health")

    def start_peers(self):
        peers = {address: self.start_peer(address) for address in PEERS}
        self.outside.wait(f"{BOOKKEEPER} bookies list --uri {URI} --wait 3")
        return peers

    def start_peer(self, address, program=BOOKKEEPER):
        number = PEERS.index(address) + 1
        settings = f"BK_advertisedAddress={address} BK_machineId={address} BK_ledgerStorageClass=DbLedgerStorage"
        settings += f" BK_{ACCEPTED}"
        options = f"-u {URI} -p {4000 + number} -j /srv/{address}/journal -l /srv/{address}/ledgers"
        return self.outside.start(f"peer-{number}", f"env {settings} {program} bookie {options}")

    def show(self, unit, name):
        return self.host.run(f"systemctl show --value --property {name} {unit}").strip()

    def await_active(self, *units):
        for unit in units:
            self.host.wait(f"systemctl is-active {unit}")

    def check_fails_for_good(self, script, unit, message):
        code, output = self.host.attempt(script)
        assert code != 0, output
        assert f"Job for {unit}.service failed" in output
        assert self.show(unit, "SubState") == "failed", "systemd would try again"
        self.host.wait(f"journalctl --unit {unit} --grep '{message}'")

    def check_busy_port_is_retried(self, unit, port):
        self.host.run(f"systemctl stop {unit}")
        holder = self.outside.start("holder", f"python3 -m http.server {port}")
        self.outside.wait(f"curl 127.0.0.1:{port}")
        assert self.host.attempt(f"systemctl start {unit}")[0] != 0
        self.outside.stop(holder)
        self.await_active(unit)

    def crash(self, unit):
        restarts = int(self.show(unit, "NRestarts"))
        self.host.run(f"systemctl kill --kill-whom main --signal KILL {unit}")
        self.host.wait(f"test $(systemctl show --value --property NRestarts {unit}) -gt {restarts}")
        self.await_active(unit)

    def check_watchdog(self, unit):
        """Shorten the watchdog's timeout. A sound process must outlast it, and a stopped one must be replaced."""
        folder = f"/run/systemd/system/{unit}.service.d"
        self.host.run(f"mkdir {folder}; printf '[Service]\\nWatchdogSec=15\\n' >{folder}/short.conf")
        self.host.run(f"systemctl daemon-reload; systemctl restart {unit}")
        pid = self.show(unit, "MainPID")
        time.sleep(20)
        assert (self.show(unit, "MainPID"), self.show(unit, "SubState")) == (pid, "running")
        self.host.run(f"kill -STOP {pid}")
        self.host.wait(f"journalctl --unit {unit} --grep 'most recent call first'")
        self.host.run(f"rm -r {folder}; systemctl daemon-reload")
        self.await_active(unit)
        assert self.show(unit, "MainPID") != pid

    def check_reboots(self, units, load):
        """Reboot cleanly. Then kill the machine together with the store, and boot it first."""
        self.host.shut_down()
        self.host.boot()
        self.await_active(*units)
        for unit in units:
            before = self.host.run(f"journalctl --unit {unit} --identifier systemd --output cat")
            assert "Deactivated successfully" in before.rpartition("Stopping ")[2], before
        load.await_progress()

        self.host.kill()
        self.outside.stop(self.store)
        killed = time.time()
        self.host.boot()
        for unit in units:
            self.host.wait(f"journalctl --unit {unit} --since @{killed:f} --grep '{STORE}'")
            assert self.show(unit, "ActiveState") != "active"
        self.start_store()
        self.await_active(*units)
        load.await_progress()

    def check_data(self, load):
        load.verify()
        self.host.wait(self.step("doctor --uri"))
        for disk in DISKS:
            assert list((self.host.root / "disks" / disk).rglob("current/VERSION"))


@pytest.fixture
def site():
    wheels()
    with machine() as host:
        yield Site(host)


def test_a_node_starts_and_recovers_from_crashes_and_reboots(site):
    host, unit = site.host, "bookkeeper-node"
    start = site.step("enable --now bookkeeper-node")
    site.check_fails_for_good(site.step("OPTIONS=", "machine") + start, unit, "is a loopback address")
    site.follow("OPTIONS=")
    host.run(start + "curl --fail 127.0.0.1:9180/ready")
    site.start_peers()
    load = Load(site.outside, f"{ADDRESS}:9092")

    node = site.show(unit, "MainPID")
    bookie = host.run(f"pgrep --parent {node} --full bookie-1.conf").strip()
    host.run(f"kill -KILL {bookie}")
    host.wait(f"pgrep --parent {node} --full bookie-1.conf | grep -vx {bookie}; curl --fail 127.0.0.1:9180/ready")
    load.await_progress()
    assert site.show(unit, "MainPID") == node

    site.crash(unit)
    site.check_watchdog(unit)
    load.await_progress()
    site.check_busy_port_is_retried(unit, 3181)
    site.check_reboots([unit], load)
    site.check_data(load)
    assert list(host.root.glob("var/lib/bookkeeper/backups/*"))


def test_a_node_with_a_join_file_runs_etcd_as_the_service_user_and_survives_reboots():
    variables = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels()), "BOOKKEEPER_COMPILED": "0"}
    with machine() as host:
        host.environ |= variables
        host.outside.run(f"ip address add {ADDRESS}/32 dev lo")
        host.run("cd /source\n" + block("start/cluster.md", "venv", {"apt-get install": ": has"}), seconds=1200)
        host.run("cd /root\n" + block("start/cluster.md", "cluster create", {"host1 host2 host3": ADDRESS}))
        install = "cd /root\n" + block("start/cluster.md", "cluster install", {"host1": ADDRESS})
        assert "useradd" in host.run(f"{install.rstrip()} --dry-run; ! id bookkeeper; test ! -e /etc/bookkeeper")
        host.run(install)
        host.wait("systemctl is-active bookkeeper-node")
        assert host.run(install).strip() == "the node is installed and runs"
        shell = "cd /root; . /etc/profile.d/bookkeeper.sh\n"
        code, output = host.attempt(
            shell + "bookkeeper cluster invite 10.0.0.2; bookkeeper cluster install 10.0.0.2.join"
        )
        assert (code, f"is installed as {ADDRESS}" in output) == (2, True), output
        host.run(shell + "pgrep --uid bookkeeper --exact etcd; bookkeeper profile create shop --kafka --read orders")
        for stop in host.shut_down, host.kill:
            stop()
            host.boot()
            host.wait("systemctl is-active bookkeeper-node")
        host.run(shell + "systemctl stop bookkeeper-node; bookkeeper cluster recover --force")
        host.run("systemctl start bookkeeper-node")
        assert "leader" in host.run(shell + "bookkeeper cluster status")
        assert "shop" in host.run(shell + "bookkeeper user list")


def test_separate_services_start_and_recover_from_crashes_and_reboots(site):
    host, units = site.host, SERVICES
    bookie, maintenance, broker = (site.step(f"enable --now {unit}\n") for unit in units)
    code, output = host.attempt(site.step("config check", "machine"))
    assert (code, "is a loopback address" in output) == (1, True), output
    site.check_fails_for_good(bookie, "bookkeeper", "is a loopback address")
    site.follow("config check", "metadata init")
    host.run(bookie + "curl --fail 127.0.0.1:8080/api/v1/bookie/is_ready")
    site.start_peers()

    host.run("echo metadataTimeoutSec=never >/etc/bookkeeper/security.conf")
    site.check_fails_for_good(maintenance, "bookkeeper-maintenance", "metadataTimeoutSec")
    site.check_fails_for_good(broker, "bookkeeper-broker", "metadataTimeoutSec")
    host.run("rm /etc/bookkeeper/security.conf")
    host.run(maintenance + broker + "curl --fail 127.0.0.1:9404/ready")
    load = Load(site.outside, f"{ADDRESS}:9092")

    for unit in units:
        site.crash(unit)
    load.await_progress()
    site.check_busy_port_is_retried("bookkeeper", 3181)
    site.check_busy_port_is_retried("bookkeeper-broker", 9092)
    site.check_reboots(units, load)
    site.check_data(load)


def start_released_services(host):
    """Install 0.7.0 with its own units and settings, and start them."""
    archive = subprocess.check_output(["git", "archive", "--prefix=released/", RELEASED], cwd=ROOT)
    (host.root / "released.tar").write_bytes(archive)
    host.run("tar --extract --no-same-owner --directory / --file /released.tar; cp constraints.txt /released")
    site = Site(host, "/released")
    host.run(f"""
        cd /released/deploy
        install -m 640 -g bookkeeper bk_server.conf broker.properties /etc/bookkeeper/
        install -m 644 *.service /etc/systemd/system/
        cd /etc/bookkeeper
        sed -i -e "s|^metadataServiceUri=.*|metadataServiceUri={URI}|" bk_server.conf
        sed -i -e "s|^#advertisedAddress=.*|advertisedAddress={ADDRESS}|" bk_server.conf
        sed -i "s|^listeners=.*|listeners=PLAINTEXT://{ADDRESS}:9092|" broker.properties
        BOOKIE_CONF=bk_server.conf {BOOKKEEPER} shell initnewcluster
        systemctl enable --now {" ".join(SERVICES)}
    """)
    return site


def test_the_services_of_0_7_0_are_upgraded_under_load():
    wheels()
    with machine() as host:
        site = start_released_services(host)
        peers = site.start_peers()
        host.wait("curl --fail 127.0.0.1:9404/ready")
        load = Load(site.outside, f"{ADDRESS}:9092")

        host.run(block("upgrade/upgrading.md", "python3 -m venv"), seconds=1200)
        host.environ |= {"BOOKIE_CONF": "/etc/bookkeeper/bk_server.conf"}
        host.run(block("upgrade/upgrading.md", "bookkeeper*.service"))
        host.run(f"{UPGRADED} metadata backup /root/before")
        for check in ("", "--properties /etc/bookkeeper/broker.properties"):
            code, output = host.attempt(f"{UPGRADED} config check {check}")
            assert (code, ACCEPTED in output) == (1, True), output
        host.run(f"echo {ACCEPTED} >>$BOOKIE_CONF; {UPGRADED} config check")
        host.run("systemctl restart bookkeeper-broker")
        host.wait("curl --fail 127.0.0.1:9404/ready")
        host.run("systemctl restart bookkeeper-maintenance")
        load.await_progress()
        host.run(f"{UPGRADED} repair pause; systemctl restart bookkeeper; {UPGRADED} bookies list --wait 3")
        for address, pid in peers.items():
            load.await_progress()
            site.outside.stop(pid)
            site.start_peer(address, UPGRADED)
            host.run(f"{UPGRADED} bookies list --wait 3")
        host.run(f"{UPGRADED} repair resume")
        load.await_progress()

        host.run("echo '# a local change' >>/etc/systemd/system/bookkeeper.service")
        host.run(2 * block("upgrade/from-earlier.md", "install -m 644"))
        assert "a local change" in host.run("cat /etc/systemd/system/bookkeeper.service.~1~")
        for unit in SERVICES:
            assert (site.show(unit, "Type"), site.show(unit, "NRestarts")) == ("notify", "0")
            assert UPGRADED in host.run(f"cat /proc/{site.show(unit, 'MainPID')}/cmdline")
        host.run("rm -r /opt/bookkeeper")
        site.check_reboots(SERVICES, load)
        load.verify()
        host.wait(f"{UPGRADED} doctor")
