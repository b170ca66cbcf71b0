"""The image and the Compose file, run as in docs/deployments/containers.md on the test's own Docker engine."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from bookkeeper.metadata.stores.zookeeper.local_server import find_jars
from tests.support.programs import require

from .cache import execute
from .images import BUILD_SECONDS, import_base_images, is_compiled, load_project_image, start_docker
from .manual import block
from .producer import Load
from .sandbox import FIRST_ID, sandbox

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

COMPOSE = "docker compose -f deploy/compose.yaml"
BROKER = "127.0.0.1:9092"
SERVERS = ("bookie1", "bookie2", "bookie3", "bookie4", "broker", "maintenance", "console")

ZOOKEEPER_IMAGE = """
FROM python:3.13-slim
COPY --chmod=755 . /zookeeper
ENV PATH=/zookeeper:$PATH
CMD ["zkServer.sh", "start-foreground"]
"""
ZOOKEEPER_SETTINGS = "clientPort=2181\ndataDir=/data\ndataLogDir=/datalog\nadmin.enableServer=false\n"
ZOOKEEPER_SCRIPT = """#!/bin/bash -e
cd /zookeeper
case $1 in
start-foreground) exec java/bin/java -Xmx256m -cp 'jars/*' org.apache.zookeeper.server.ZooKeeperServerMain zoo.cfg ;;
status) exec 3<>/dev/tcp/127.0.0.1/2181; echo srvr >&3; grep Mode: <&3 ;;
*) exit 2 ;;
esac
"""


def build_zookeeper_image(box):
    """Replace the public image with this machine's Java and PySpark's ZooKeeper, under the same command and paths."""
    files = {"Dockerfile": ZOOKEEPER_IMAGE, "zoo.cfg": ZOOKEEPER_SETTINGS, "zkServer.sh": ZOOKEEPER_SCRIPT}
    for name, text in files.items():
        box.write(f"/zookeeper/{name}", text)
    context = box.root / "zookeeper"
    properties = subprocess.run([require("java"), "-XshowSettings:properties", "-version"], capture_output=True)
    home = Path(re.search(r"java\.home = (.*)", properties.stderr.decode())[1])
    for part in ("bin", "conf", "lib"):
        shutil.copytree(home / part, context / "java" / part, ignore=shutil.ignore_patterns("src.zip"))
    (context / "jars").mkdir()
    for jar in find_jars():
        shutil.copy(jar, context / "jars")
    execute("chown", "-R", f"{FIRST_ID}:{FIRST_ID}", context)
    box.run("docker build --tag zookeeper:3.9 /zookeeper")


@pytest.fixture
def box():
    with sandbox() as made:
        yield made
        logs = "for each in $(docker ps --all --format {{.Names}}); do echo --- $each; docker logs -n 40 $each; done"
        print(made.attempt(f"docker ps --all; {logs}")[1])


def step(containing):
    return block("deployments/containers.md", containing)


def inspect(box, container, field):
    return box.run(f"docker inspect --format {{{{.{field}}}}} {container}").strip()


def crash(box, container):
    """Kill a container's process, and wait for its restart. After `docker kill`, the engine would leave it stopped."""
    restarts = int(inspect(box, container, "RestartCount"))
    box.run(f"kill -KILL {inspect(box, container, 'State.Pid')}")
    box.wait(f"test $(docker inspect --format {{{{.RestartCount}}}} {container}) -gt {restarts}")


def test_the_image_runs_a_node_whose_data_outlives_its_container(box):
    start_docker(box)
    load_project_image(box)
    assert ("uncompiled" not in box.run("docker run --rm bookkeeper-ledger bookkeeper version")) == is_compiled()
    assert box.run("docker run --rm bookkeeper-ledger id -u") == "10000\n"

    box.run(step("docker run"))
    box.wait("docker logs bookkeeper 2>&1 | grep -c 'node is ready'")
    load = Load(box, BROKER)
    crash(box, "bookkeeper")
    load.await_progress()

    box.run("docker stop bookkeeper")
    assert inspect(box, "bookkeeper", "State.ExitCode") == "0"
    box.run("docker rm --volumes bookkeeper\n" + step("docker run"))
    load.await_progress()
    load.verify()


def test_compose_runs_a_cluster_whose_data_outlives_its_containers(box):
    engine = start_docker(box)
    import_base_images(box)
    build_zookeeper_image(box)
    box.environ["BOOKKEEPER_COMPILED"] = "0"  # the other test compiles

    box.run(step("up --build"), BUILD_SECONDS)
    box.wait(step("bookies list --wait"))
    box.wait("curl --fail 127.0.0.1:8090")
    box.wait(f"{COMPOSE} exec bookie1 bash -c ': </dev/tcp/broker/19092'")
    load = Load(box, BROKER)

    box.run(f"{COMPOSE} kill bookie2")
    load.await_progress()
    box.run(f"{COMPOSE} start bookie2")
    for service in ("bookie3", "broker", "zookeeper"):
        crash(box, f"bookkeeper-{service}-1")
        load.await_progress()

    box.wait(step("bookies list --wait"))
    box.run(f"{COMPOSE} stop")
    codes = {service: inspect(box, f"bookkeeper-{service}-1", "State.ExitCode") for service in SERVERS}
    assert codes == dict.fromkeys(SERVERS, "0")
    box.run(step("compose.yaml down") + step("up --build"), BUILD_SECONDS)
    load.await_progress()

    box.stop(engine)  # as at a reboot, after which the containers start in any order
    start_docker(box)
    load.await_progress()
    load.verify()
    box.wait(step("bookies list --wait"))
    assert set(box.run(f"{COMPOSE} ps --services --status running").split()) == {*SERVERS, "zookeeper"}
