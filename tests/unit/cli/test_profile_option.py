"""A profile is named in the same way for every command that connects to a cluster."""

from bookkeeper.cli.reference import all_commands
from bookkeeper.cli.settings import ClusterOptions


def test_every_client_command_takes_a_profile():
    options = {path: {name for param in each.params for name in param.opts} for path, each in all_commands().items()}
    clients = {path for path, names in options.items() if "--uri" in names}
    assert len(clients) > 100
    assert {path for path in clients if "--profile" not in options[path]} == {"bookie", "autorecovery", "node"}


def test_the_variable_wins_over_the_others_and_yields_to_an_option(tmp_path, monkeypatch):
    for name in "profile", "bookie", "typed":
        (tmp_path / name).write_text(f"metadataServiceUri=etcd://{name}:2379/ledgers")
    monkeypatch.setenv("BOOKKEEPER_URI", "etcd://variable:2379/ledgers")
    monkeypatch.setenv("BOOKIE_CONF", str(tmp_path / "bookie"))
    monkeypatch.setenv("BOOKKEEPER_PROFILE", str(tmp_path / "profile"))
    assert ClusterOptions().address() == "etcd://profile:2379/ledgers"
    assert ClusterOptions(conf=tmp_path / "typed").address() == "etcd://typed:2379/ledgers"
