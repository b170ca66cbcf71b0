"""Stored SCRAM credentials with real clients, and the commands of `bookkeeper user`."""

import json
import subprocess

import confluent_kafka as ck
import pytest
from confluent_kafka import admin

from bookkeeper.testing import EmbeddedCluster
from tests.support.waiting import wait_until

from . import java
from .kills import COMMAND
from .test_operations import command
from .test_security import PASSWORD, USER, Secured

SHA_256, SHA_512 = "SCRAM-SHA-256", "SCRAM-SHA-512"


def user(cluster, *words, password="", code=0):
    words = [*map(str, COMMAND), "user", *words, "-u", cluster.uri]
    ended = subprocess.run(words, input=password.encode(), capture_output=True, timeout=300)
    assert ended.returncode == code, ended.stderr
    return (ended.stderr if code else ended.stdout).decode()


def admin_of(secured, name, password):
    settings = {"bootstrap.servers": f"127.0.0.1:{secured.ports['SASL_PLAINTEXT']}", "sasl.mechanism": SHA_512}
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.username": name, "sasl.password": password}
    return admin.AdminClient(settings | login)


@pytest.fixture
def secured(tmp_path):
    found = Secured(tmp_path)
    del found.settings["sasl.users.file"]
    with EmbeddedCluster(1, brokers=1, broker_settings=found.settings | {"super.users": "User:root"}) as found.cluster:
        user(found.cluster, "set", "root", password="root-secret\n")
        wait_until(lambda: found.produce("SASL_SSL", SHA_512, "root", "root-secret") == "stored", "root can log in")
        yield found


def test_a_super_user_manages_the_users_of_a_broker_without_a_users_file(secured):
    info = admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_512, 8192)
    upsertion = admin.UserScramCredentialUpsertion(USER, info, PASSWORD.encode())
    root = admin_of(secured, "root", "root-secret")
    root.alter_user_scram_credentials([upsertion])[USER].result()
    assert [secured.produce("SASL_SSL", mechanism) for mechanism in (SHA_512, "PLAIN")] == ["stored"] * 2
    assert "invalid user name or password" in secured.produce("SASL_SSL", SHA_512, password="wrong")

    ordinary = admin_of(secured, USER, PASSWORD)
    assert ordinary.describe_user_scram_credentials().result()[USER].scram_credential_infos[0].iterations == 8192
    with pytest.raises(ck.KafkaException, match="only super.users"):  # noqa: RUF043
        ordinary.alter_user_scram_credentials([upsertion])[USER].result()

    user(secured.cluster, "delete", USER, "--force")
    wait_until(lambda: "invalid user name" in secured.produce("SASL_SSL", SHA_512), "the user is refused")


@pytest.mark.interop
def test_kafkas_tool_manages_the_users(secured, tmp_path):
    def configs(*words):
        servers = f"127.0.0.1:{secured.ports['SASL_PLAINTEXT']}"
        options = (
            "--bootstrap-server",
            servers,
            "--command-config",
            file,
            "--entity-type",
            "users",
            "--entity-name",
            "b",
        )
        subprocess.run(java.command("kafka.admin.ConfigCommand", *options, "--alter", *words), check=True, timeout=600)

    login = 'org.apache.kafka.common.security.scram.ScramLoginModule required username="root" password="root-secret";'
    settings = f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism={SHA_256}\nsasl.jaas.config={login}\n"
    (file := tmp_path / "client.properties").write_text(settings)
    configs("--add-config", f"{SHA_256}=[password=from-java]")
    assert secured.produce("SASL_PLAINTEXT", SHA_256, "b", "from-java") == "stored"
    configs("--delete-config", SHA_256)
    assert "invalid user name" in secured.produce("SASL_PLAINTEXT", SHA_256, "b", "from-java")


def test_the_commands_need_no_broker_and_a_backup_restores_the_users(tmp_path):
    with EmbeddedCluster(1) as cluster:
        user(cluster, "set", USER, "--iterations", "5000", password="clear-text")
        expected = [{"user": USER, "mechanism": each, "iterations": 5000} for each in (SHA_256, SHA_512)]
        for password in "", "two\nlines\n":
            assert "one line" in user(cluster, "set", "other", password=password, code=2)
        assert "no stored user" in user(cluster, "delete", "other", "--force", code=1)
        command(cluster.uri, "metadata", "backup", tmp_path / "backup")
        user(cluster, "delete", USER, "--force")
        assert json.loads(user(cluster, "list", "--json")) == []
        cluster.stop_bookie()
        command(cluster.uri, "shell", "nukeexistingcluster", "--force")
        command(cluster.uri, "metadata", "restore", tmp_path / "backup")
        assert json.loads(user(cluster, "list", "--json")) == expected
