"""A profile as a settings file, as an argument in Python, and as an option of Spark."""

import pickle
import shutil

import pytest
from typer.testing import CliRunner

import bookkeeper.sync
from bookkeeper import ClientConfiguration, ConfigurationError
from bookkeeper.cli.app import app
from bookkeeper.node.profiles import Grants
from bookkeeper.security.cluster_ca import ClusterCa
from bookkeeper.security.profiles import native_profile
from bookkeeper.security.secret_files import write_secret
from bookkeeper.settings.sources import SettingsSources
from bookkeeper.spark.errors import OptionError
from bookkeeper.spark.metadata_tables.schemas import TableOptions
from bookkeeper.spark.options import ReadOptions
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.writing.sink_options import SinkOptions
from tests.unit.node.test_certificates import Machine

URI = "etcd://host1:2379/ledgers"


@pytest.fixture
def ca():
    return ClusterCa.create()


@pytest.fixture
def profile(tmp_path, ca):
    write_secret(path := tmp_path / "app.profile", native_profile("app", URI, ca, ca.issue_client("app")))
    return path


def secret_of(profile):
    return profile.read_text().partition("PRIVATE KEY-----")[2].split()[1]


@pytest.mark.parametrize("lost", [10, 100, 800])
def test_a_truncated_profile_is_refused(profile, lost):
    profile.write_bytes(profile.read_bytes()[:-lost])
    with pytest.raises(ConfigurationError, match="copy it again"):
        SettingsSources(profile)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_profile_takes_further_settings_and_windows_line_ends(profile, ca, tmp_path, caplog, encoding):
    secret = secret_of(profile)
    profile.write_text(f"zkTimeout=7\n{profile.read_text()}throttle=8\n", encoding, newline="\r\n")
    config = SettingsSources(profile).resolve().client_settings()
    assert (config.metadataServiceUri, config.zkTimeout, config.throttle) == (URI, 7, 8)
    assert not caplog.text
    assert secret not in config.model_dump_json()
    assert Machine(tmp_path / "certs", ca).serves(config.model_dump())


def test_a_profile_trusts_no_earlier_ca(profile, ca, tmp_path):
    third = (second := ca.successor()).successor()
    write_secret(profile, native_profile("app", URI, third, third.issue_client("app")))
    client = {"profileFile": str(profile)}
    served = [Machine(tmp_path / each.fingerprint, each).serves(client) for each in (ca, second, third)]
    assert served == [False, False, True]


def test_a_shared_profile_causes_a_warning(profile, caplog):
    profile.chmod(0o644)
    SettingsSources(profile)
    assert "chmod 600" in caplog.text


@pytest.mark.parametrize("connect", [bookkeeper.sync.connect, bookkeeper.sync.connect_admin])
def test_another_file_is_refused(connect, tmp_path):
    (path := tmp_path / "shop.java.properties").write_text("sasl.password=s3cret")
    with pytest.raises(ConfigurationError, match="is not a profile"):
        connect(profile=path)


def test_a_profile_excludes_a_configuration(profile):
    with pytest.raises(ConfigurationError, match="either profile or config"):
        bookkeeper.sync.open_namespace("/streams", profile=profile, config=ClientConfiguration())


def test_spark_takes_its_uri_from_the_profile(profile):
    given, namespace = {"Profile": str(profile)}, f"distributedlog-{URI}?namespace="
    assert ReadOptions.parse(given | {"ledgers": "1"}).uri == URI
    assert ReadOptions.parse(given | {"ledgers": "1", "uri": "etcd://other/x"}).uri == "etcd://other/x"
    assert StreamOptions.parse(given | {"stream": "s"}, streaming=False).reads.uri == f"{namespace}/streams"
    assert SinkOptions.parse(given | {"stream": "s", "uri": "/eu"}, streaming=False).uri == f"{namespace}/eu"
    assert TableOptions.parse(given | {"table": "bookies"}).reads.uri == URI
    assert TableOptions.parse(given | {"table": "sinks"}).reads.uri == f"{namespace}/streams"


def test_an_executor_gets_only_the_path_and_finds_a_copy_in_its_directory(profile, tmp_path, monkeypatch):
    task = pickle.dumps(ReadOptions.parse({"profile": str(profile), "ledgers": "1"}))
    assert secret_of(profile).encode() not in task
    (executor := tmp_path / "executor").mkdir()
    shutil.move(profile, executor)
    with pytest.raises(OptionError, match="--files"):
        pickle.loads(task).configuration()
    monkeypatch.chdir(executor)
    assert pickle.loads(task).configuration().etcdKeyFile == str(executor / profile.name)


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("../app", "no profile name"),
        ("app --read orders", "add --kafka"),
        ("app --kafka", "would allow nothing"),
        ("app --kafka --read a,b", "one name per option"),
        ("app --kafka --group a*b", "one name per option"),
        ("app --kafka --group=", "needs a literal or prefixed"),
    ],
)
def test_an_invalid_request_is_refused_before_connecting(words, reason, tmp_path):
    result = CliRunner().invoke(app, ["profile", "create", *words.split(), "--join", str(tmp_path / "missing")])
    assert result.exit_code == 2
    assert reason in " ".join(result.output.split())


def test_a_final_star_is_a_prefix_unless_it_stands_alone():
    acls = Grants(read=["*", "a*", "b"]).acls("User:u")
    assert [f"{each.pattern_type.label} {each.resource_name}" for each in acls] == [
        "Literal *",
        "Prefixed a",
        "Literal b",
    ]


@pytest.mark.parametrize("text", ["", "[]", '{"bootstrap.servers": "a:1"}', "sasl.password=hidden"])
def test_another_file_is_no_kafka_profile(tmp_path, text):
    (path := tmp_path / "shop.json").write_text(text)
    with pytest.raises(ConfigurationError, match="is not a Kafka profile") as raised:
        bookkeeper.kafka_arguments(path)
    assert "hidden" not in str(raised.value)
