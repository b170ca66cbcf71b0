"""A changed JAAS file takes effect even if the first attempt to read it fails."""

from unittest.mock import patch

import pytest

from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import UnauthorizedError
from bookkeeper.security.digest_md5 import DigestClient
from bookkeeper.security.providers import SERVICE, Peer, SaslBookieProvider


def test_a_failed_reload_is_retried(tmp_path, caplog):
    def log_in(password):
        server = provider.start(Peer("127.0.0.1", False, None))
        server.step(DigestClient("bookkeeper", password, SERVICE, SERVICE).step(server.step(b"")))
        return server.principal

    file = tmp_path / "jaas.conf"
    file.write_text('Bookie { Digest required user_bookkeeper="old"; };')
    provider = SaslBookieProvider(ServerConfiguration(saslJaasConfigFile=str(file)))
    file.write_text('Bookie { Digest required user_bookkeeper="rotated"; };')
    with patch("bookkeeper.security.secret_files.open", side_effect=OSError(24, "Too many open files")):
        assert log_in("old") == log_in("old") == "bookkeeper"
    assert caplog.text.count("keeping the previous") == 1
    assert log_in("rotated") == "bookkeeper"
    with pytest.raises(UnauthorizedError):
        log_in("old")
