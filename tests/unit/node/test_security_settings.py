"""Which security settings are reported as having no effect."""

import re
from pathlib import Path

import pytest

from bookkeeper.broker import BrokerConfiguration
from bookkeeper.config import IGNORED_KEYS, ServerConfiguration
from bookkeeper.errors import ConfigurationError
from bookkeeper.properties import Properties
from bookkeeper.security.exposure import ALLOW_UNAUTHENTICATED
from bookkeeper.settings.security import BROKER_KEYS, ignored_security_settings

OF_BROKER = [field.alias for field in BrokerConfiguration.model_fields.values()]


def ignored(text, **environ):
    return ignored_security_settings(Properties(environ).parse(text), environ)


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        *((f"{key}=SSL://secret:1", f"write broker.{key} ") for key in BROKER_KEYS if key != ALLOW_UNAUTHENTICATED),
        ("allowUnauthenticatedAccess=true\nallowUnauthenticatedAccess=false", "remove one"),
        ("broker.listener=sasl_ssl://:1", "write broker.listeners "),
        ("brokre.super.users=secret", "write broker.super.users "),
        ("KAFKA_SSL_CLIENT_AUTH=required", "write broker.ssl.client.auth "),
        ("broker.tlsRequired=true", "write tlsRequired "),
        ("tls.required=true", "write tlsRequired "),
        ("BK_zkAuth=secret", "write zkAuth "),
        ("requireTLS=true", "correct or remove"),
        ("listener.name.outside.plain.sasl.jaas.config=secret", "write broker.sasl.users.file "),
        ("broker.listener.name.ssl.ssl.client.auth=required", "write broker.ssl.client.auth "),
        ("security.protocol=SASL_SSL", "write broker.listeners "),
        ("broker.sasl.mechanism=PLAIN", "write broker.sasl.enabled.mechanisms "),
        ("broker.listeners=PLAINTEXT://:1\nbroker.listeners=SSL://:1", "remove one (line 2)"),
        ("tlsRequired=\ntlsRequired=true", "remove one"),
    ],
)
def test_a_mistake_is_reported_with_its_remedy_and_without_its_value(text, remedy):
    (message,) = ignored(text)
    assert remedy in message
    assert "secret" not in message


@pytest.mark.parametrize(
    "key",
    [
        "tlsRequired",
        "zkTls",
        "zkAuth",
        "etcdUser",
        "authorizedRoles",
        "httpServerTlsEnable",
        "httpServerAdminTokenPath",
        "broker.super.users",
        "broker.ssl.client.auth",
        "broker.authorizer.class.name",
    ],
)
def test_every_missing_wrong_or_swapped_letter_is_noticed(key):
    for n in range(len(key)):
        head, tail = key[:n], key[n + 1 :]
        for typo in {head + tail, f"{head}x{tail}", head + tail[:1] + key[n] + tail[1:]} - {key}:
            assert f"write {key} " in "".join(ignored(f"{typo}=true")), typo


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("BK_tlsRequierd", "name it BK_tlsRequired"),
        ("BK_TLS_REQUIRED", "name it BK_tlsRequired"),
        ("KAFKA_SSL_CLIENT_AUTH", "write broker.ssl.client.auth"),
        ("tlsRequired", "name it BK_tlsRequired"),
        ("BK_broker.ssl.client.auth", "write broker.ssl.client.auth"),
    ],
)
def test_an_ignored_variable_is_reported(name, remedy):
    assert remedy in "".join(ignored("", **{name: "true"}))


@pytest.mark.parametrize(
    "text",
    [
        "listeners=PLAINTEXT://:9092\nnum.partitions=3\nbookiePorts=1\nauthor=a\noracleClassLoader=b",
        "ssl.client.auth=",
        "password=a\nbroker.ssl.keystore.password=${password}",
        "ssl.client.auth=required\nbroker.ssl.client.auth=required",
        "authorizedRoles=a\nauthorizedRoles=b\ntlsRequired=true\ntlsRequired=true",
    ],
)
def test_harmless_lines_are_not_reported(text):
    assert not ignored(text)


def test_valid_keys_and_unrelated_variables_are_not_reported():
    keys = {*ServerConfiguration.known_keys(), *IGNORED_KEYS, *(f"broker.{key}" for key in OF_BROKER)}
    assert not ignored("".join(f"{key}=1\n" for key in keys))
    variables = {"BK_ETCD_PASSWORD": "a", "BK_TLS_SERVICE_HOST": "b", "BK_ETCD_PORT": "c", "SSL_CERT_FILE": "d"}
    assert not ignored("zkAuth=${env:BK_ETCD_PASSWORD}", **variables)


def test_messages_are_bounded_and_cannot_add_a_line_to_a_settings_file():
    messages = ignored("".join(f"tls\\n{n}{'x' * 500}=1\n" for n in range(30)))
    assert messages[-1] == "and 20 more"
    assert all(len(each) < 300 and each.isprintable() for each in messages)


def test_the_list_has_every_security_setting_of_the_broker():
    expected = {key for key in OF_BROKER if re.search("ssl|sasl|auth|acl|user|listener", key)}
    assert set(BROKER_KEYS) - {"ssl.keystore.type", "ssl.truststore.type"} == expected


@pytest.mark.parametrize("page", ["deployments/secure-broker.md", "reference/http.md", "operate/console.md"])
def test_a_node_takes_the_settings_of_the_manual(page):
    lines = re.findall(r"(?m)^ *([a-z][\w.]+=\S+)$", (Path(__file__).parents[3] / "docs" / page).read_text())
    assert lines
    assert not ignored("\n".join(lines))


@pytest.mark.parametrize("prefix", ["", "broker."])
def test_separate_servers_report_the_keys_of_a_broker_in_their_file(prefix):
    (message,) = ignored_security_settings(Properties().parse(f"{prefix}super.users=User:a"), {}, of_node=False)
    assert "write super.users in the --properties" in message


@pytest.mark.parametrize(
    ("key", "value", "remedy"),
    [
        ("tlsTrustStore", "a", "tlsTrustStore belongs in the file of --conf"),
        ("SUPER_USERS", "User:a", "did you mean super.users?"),
        ("athorizer.class.name", "StandardAuthorizer", "did you mean authorizer.class.name?"),
        ("listener", "SASL_SSL://:9093", "did you mean listeners?"),
    ],
)
def test_a_separate_broker_refuses_a_misspelled_security_setting(key, value, remedy):
    with pytest.raises(ConfigurationError, match=re.escape(remedy)):
        BrokerConfiguration.from_mapping({key: value})
