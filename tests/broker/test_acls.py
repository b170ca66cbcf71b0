"""ACLs with real clients and tools, the `acl` commands, backups, and the manual's page."""

import asyncio
import re
import subprocess

import confluent_kafka as ck
import pytest

import bookkeeper
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.broker.principals import MappingRules
from bookkeeper.errors import ConfigurationError
from bookkeeper.testing import EmbeddedCluster
from tests.support.pages import page, run_page
from tests.support.waiting import wait_until

from . import java
from .differential.acls import acl_comparison
from .test_operations import command, findings
from .test_security import USER, Secured

ON = {"authorizer.class.name": "StandardAuthorizer"}


def acl(cluster, words, code=0):
    return command(cluster.uri, "acl", *words.split(), code=code)


def listed(cluster, options=""):
    return [" ".join(each.values()) for each in acl(cluster, f"list --json {options}")]


def test_the_commands_need_no_broker_and_a_backup_restores_the_acls(tmp_path):
    with EmbeddedCluster(1) as cluster:
        for _ in range(2):
            acl(cluster, "add --principal User:a --operation read --topic shop. --group shop. --prefixed")
        acl(cluster, "add --principal User:a --operation All --topic shop.cards --deny --host ::1")
        acl(cluster, "add --principal User:b --operation describe-configs --cluster")
        denial, everything = "User:a All Topic shop.cards Literal Deny ::1", listed(cluster)
        assert len(everything) == 4
        assert listed(cluster, "--topic shop.cards") == [denial, "User:a Read Topic shop. Prefixed Allow *"]
        command(cluster.uri, "metadata", "backup", tmp_path / "backup")
        assert "no ACL matches" in acl(cluster, "remove --topic shop.cards --force", 1)
        acl(cluster, "remove --principal User:a --force")
        assert listed(cluster, "--principal User:a") == [denial]
        cluster.stop_bookie()
        command(cluster.uri, "shell", "nukeexistingcluster", "--force")
        command(cluster.uri, "metadata", "restore", tmp_path / "backup")
        assert listed(cluster) == everything


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("add --principal User:a --topic t", "--operation"),
        ("add --principal user:a --operation Read --topic t", "User:NAME"),
        ("add --principal User:a --operation Raed --topic t", "use All, Read"),
        ("add --principal User:a --operation Write --group g", "a group has no operation Write"),
        ("add --principal User:a --operation Read --topic shop*", "--prefixed"),
        ("add --principal User:a --operation Read --topic t --host 10.0.0.0/33", "a range such as"),
        ("list --principal a", "User:NAME"),
        ("remove --force", "pass --principal"),
    ],
)
def test_a_command_that_would_not_do_what_it_says_is_refused(tmp_path, words, problem):
    assert problem in command(f"sqlite://{tmp_path}/none.db", "acl", *words.split(), code=2)


async def test_a_broker_without_an_authorizer_is_reported_beside_one_with_it():
    config = BrokerConfiguration.from_mapping(ON | {"listeners": "PLAINTEXT://127.0.0.1:0"})
    with EmbeddedCluster(1, brokers=1) as cluster:
        assert "acls-not-enforced" not in await asyncio.to_thread(findings, cluster.uri)
        async with (
            bookkeeper.connect(cluster.uri) as client,
            bookkeeper.open_namespace("/streams", client=client) as namespace,
            Broker(namespace, config),
        ):
            found = await asyncio.to_thread(findings, cluster.uri)
            assert cluster.bootstrap_servers in found["acls-not-enforced"][1]


def test_the_principal_is_the_sasl_user_or_else_the_certificate(tmp_path):
    def produce(*arguments, **options):
        try:
            return secured.produce(*arguments, **options)
        except ck.KafkaException as error:
            return str(error)

    secured = Secured(tmp_path)
    settings = secured.settings | ON | {"ssl.principal.mapping.rules": "RULE:^CN=(cl.*)$/$1/U"}
    with EmbeddedCluster(1, brokers=1, broker_settings=settings | {"super.users": "User:CLIENT"}) as cluster:
        assert produce("SSL") == "stored"
        assert produce("SSL", identity=secured.pki.issue("unmapped")) != "stored"
        assert "Topic authorization failed" in produce("SASL_SSL", "PLAIN")
        assert "not enforced" not in acl(cluster, f"add --principal User:{USER} --operation Write --topic t")
        wait_until(lambda: produce("SASL_SSL", "PLAIN") == "stored", "the ACL applies")


def test_the_first_matching_rule_maps_a_subject():
    rules = MappingRules(r"RULE:^CN=(.*?),OU=(a\/b)$/$1@$2\$/L , RULE:CN=x/y/,DEFAULT")
    assert [*map(rules.user, ["CN=Al,OU=a/b", "CN=x", "CN=xx"])] == ["al@a/b$", "y", "CN=xx"]


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"super.users": "User:a"}, "ACLs are off"),
        (ON | {"super.users": "admin"}, "expected User:NAME"),
        (ON | {"super.users": "User:a,User:b"}, "expected User:NAME;"),
        (ON | {"ssl.principal.mapping.rules": "RULE:a/b"}, "expected DEFAULT or RULE"),
        (ON | {"ssl.principal.mapping.rules": "RULE:(/b/"}, "is invalid"),
        (ON | {"ssl.principal.mapping.rules": "RULE:a/$1/"}, "a group that the pattern lacks"),
    ],
)
def test_invalid_settings_are_refused(settings, problem):
    with pytest.raises(ConfigurationError, match=problem):
        BrokerConfiguration.from_mapping(settings)


@pytest.mark.long
def test_the_page(tmp_path):
    run_page(page("deployments/secure-broker.md"), tmp_path)


@pytest.mark.interop
def test_kafkas_tool_manages_the_acls_that_its_clients_need():
    def tool(name, words, stdin=""):
        words = java.command(name, "--bootstrap-server", cluster.bootstrap_servers, *words.split())
        done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=600)
        return done.stdout + done.stderr

    with EmbeddedCluster(1, broker_settings=ON) as cluster:
        acl(cluster, "add --principal User:ANONYMOUS --operation Alter --cluster")
        cluster.add_broker()
        grant = "--allow-principal User:ANONYMOUS --resource-pattern-type prefixed"
        tool("AclCommand", f"--add {grant} --producer --consumer --topic shop. --group shop.")
        found = tool("AclCommand", "--list --topic shop.orders --resource-pattern-type match")
        assert sorted(re.findall(r"operation=(\w+)", found)) == ["CREATE", "DESCRIBE", "READ", "WRITE"], found
        tool("ConsoleProducer", "--topic shop.orders", "placed\npaid\n")
        consume = "consumer.ConsoleConsumer", "--topic shop.orders --group shop.g --from-beginning --max-messages 1"
        assert "placed" in tool(*consume)
        tool("AclCommand", f"--remove --force {grant} --operation Read --topic shop.")
        assert listed(cluster, "--operation Read") == ["User:ANONYMOUS Read Group shop. Prefixed Allow *"]
        assert "Processed a total of 0 messages" in tool(*consume)


@pytest.mark.interop
@pytest.mark.parametrize("version", [java.VERSION, java.NEWEST])
def test_random_principals_get_the_same_responses_as_from_kafka(tmp_path, version):
    async def compare(comparison):
        await comparison.prepare()
        for seed in range(20):
            assert not (report := await comparison.check(seed)), report
        assert 0.15 < comparison.counts["denied"] / comparison.counts["steps"] < 0.7

    with acl_comparison(tmp_path, version) as comparison:
        asyncio.run(compare(comparison))
