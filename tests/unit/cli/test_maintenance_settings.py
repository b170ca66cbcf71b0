"""Stream maintenance is a server too, so it checks its security settings."""

from typer.testing import CliRunner

from bookkeeper.cli.app import app


def test_it_does_not_start_with_a_misspelled_security_setting(tmp_path, monkeypatch):
    monkeypatch.setattr("bookkeeper.cli.stream.check.log_warnings", lambda: None)
    conf = tmp_path / "bk.conf"
    conf.write_text(f"metadataServiceUri=sqlite://{tmp_path}/meta.db\nzkEnableSecurty=true")
    result = CliRunner().invoke(app, ["stream", "maintain", "--every=60", "--conf", str(conf)])
    assert (result.exit_code, "write zkEnableSecurity" in result.stderr) == (2, True)
