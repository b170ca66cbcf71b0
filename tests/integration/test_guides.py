"""Follows the guides, and compares the output that they show. `tests/spark/test_tutorial.py` has those with Spark."""

import re

import pytest

from bookkeeper.runtime.ports import free_port
from tests.support.pages import page, run_page, shows, steps
from tests.support.practice import practice_cluster

pytestmark = pytest.mark.long


def test_the_guides_to_streams(tmp_path):
    with practice_cluster(tmp_path) as shell:
        for name in "streams", "keys-and-rows", "topics-from-python", "state-machine":
            shell.follow(page(f"develop/{name}.md"))
        for name in "retention", "read-only-jobs", "revoke-profile":
            shell.follow(page(f"operate/{name}.md"))
        assert shell.run("bookkeeper stream read stock --keys") == "cake\t5\ntea\t4\n"
        assert "nothing is wrong" in shell.run("bookkeeper stream verify visits")
        assert shell.run("python3 examples/key_value_store.py app.profile <<< 'get size'") == "open\nsize is 11\n"


def test_the_guides_for_kafka_clients(tmp_path):
    with practice_cluster(tmp_path) as shell:
        shell.follow(service := page("develop/web-service.md").replace("8000", str(free_port())))
        for name in "develop/transactions.md", "develop/single-writer.md", "operate/topics.md", "operate/quotas.md":
            shell.follow(page(name))
        revoke, applied = "profile revoke analyst\n", "until python3 peek.py | grep refused; do sleep 1; done\n"
        shell.follow(page("operate/read-access.md").replace(revoke, revoke + applied))
        assert shell.run("bookkeeper topic consume invoices | wc -l") == "3\n"

        _, start, click, stop = (script for script, _ in steps(service))
        shell.run(start.replace("web.librdkafka", "invoicing.librdkafka"))
        assert "TOPIC_AUTHORIZATION_FAILED" in (refused := shell.run(click))
        assert refused.count("the click was not acknowledged") == 2
        assert shell.run(stop).count('"user"') == 2


def test_the_recovery_from_a_lost_majority(tmp_path):
    text = re.sub(r"host(\d)", r"127.0.0.\1", page("recover/lost-majority.md"))
    for old, new in (
        ("systemctl stop bookkeeper-node", "for n in 1 2 3; do stop_node $n; done"),
        ("recover --dir /var/lib/bookkeeper", "recover --dir node1 --force"),
        ("systemctl start --no-block bookkeeper-node", "start_node 1"),
        ("chown bookkeeper: /var/lib/bookkeeper", "rm -r node2 node3"),
        ("systemctl start --no-block bookkeeper-node", "start_node 2; start_node 3"),
    ):
        assert old in text
        text = text.replace(old, new, 1)
    with practice_cluster(tmp_path) as shell:
        shell.run("until [ $(bookkeeper cluster status | grep -cE 'leader|voter') = 3 ]; do sleep 1; done")
        shell.run("bookkeeper topic create orders; echo before | bookkeeper topic produce orders")
        shell.follow(text)
        shell.run("echo after | bookkeeper topic produce orders")
        assert shows("before\nafter", shell.run("bookkeeper topic consume orders"))


def test_the_tls_walk_through(tmp_path):
    run_page(page("deployments/tls.md"), tmp_path)
