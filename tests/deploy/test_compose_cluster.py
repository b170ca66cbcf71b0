"""Follows docs/deployments/compose*.md on the test's own Docker engine, while a Kafka client produces and consumes."""

import pytest

from tests.support import newest_etcd

from .images import load_project_image, start_docker
from .kafka_load import TOPIC
from .manual import blocks
from .sandbox import sandbox
from .secure import SecureCluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]


class Compose(SecureCluster):
    pages, folder = "deployments/compose*.md", "deploy/cluster"

    def inside(self, number, command):
        return f"docker compose exec node{number + 1} {command}"

    def install(self):
        self.engine = start_docker(self.box)
        load_project_image(self.box)
        enter, start, check, profile = steps = blocks("deployments/compose.md")[:4]
        assert len("".join(steps).splitlines()) <= 5
        self.box.run(enter + start)
        self.wait(check)
        self.run(profile)

    def containers(self):
        return {*self.run("docker compose ps --quiet").split()}

    def lose(self, *volumes):
        self.follow("'*' down")
        self.run("docker volume rm " + " ".join(f"bookkeeper-cluster_{each}" for each in volumes))


@pytest.fixture(scope="module")
def compose():
    with sandbox() as box:
        cluster = Compose(box)
        try:
            cluster.install()
            yield cluster
        finally:
            print(box.attempt(cluster.script("docker ps --all; docker compose logs --tail 40 | cut -c-400"))[1])


def test_no_record_is_lost_when_containers_are_replaced_added_and_removed(compose):
    assert [each["etcd"] for each in compose.machines()] == [newest_etcd.VERSION] * 3
    with compose.under_load():
        compose.check_credentials_are_needed()
        assert TOPIC in compose.follow("topic list")

        before = compose.containers()
        compose.follow("replace-ca")
        compose.follow("--force-recreate")
        assert not before & compose.containers()
        compose.finish_ca_replacement()

        compose.follow("rebalance --apply")
        assert len(compose.machines()) == 4
        compose.follow("cluster retire")
        assert len(compose.machines()) == len(compose.containers()) == 3

        compose.run("docker compose kill; docker compose rm --force; docker compose up --wait")
        compose.load.await_progress()
        compose.box.stop(compose.engine)  # as at a reboot
        start_docker(compose.box)
        compose.wait_healthy()


def test_lost_volumes_are_recovered_and_form_no_second_cluster(compose):
    with compose.under_load():
        compose.lose("node1", "shared")
        compose.run("docker compose up --detach node1")
        compose.wait("docker compose logs node1 | grep -c 'A new cluster needs node2, node3'")
        compose.run("docker compose up --wait node2 node3")
        compose.follow("volume rm --force")
        compose.wait("docker compose logs node1 | grep -c 'the cluster has stored data on node1:3181'")
        compose.load.await_progress()
        compose.follow("node2 bookkeeper cluster refill")
    compose.wait_repaired()
    records = compose.records()
    compose.follow("/var/lib/bookkeeper backups")

    compose.lose("node1", "node2")
    compose.follow("'*' stop", {"cluster recover": "cluster recover --force"})
    assert "restoring chosen.backup" in compose.follow("--backups-only", {"FILE": "$(ls backups/*.backup | tail -n 1)"})
    compose.follow("roll-forward")
    compose.follow("resume-gc")
    assert compose.records() == records
