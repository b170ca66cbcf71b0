"""A script that appends to a ledger loads only the client."""

import json
import subprocess
import sys

import pytest

import bookkeeper.sync
from bookkeeper.testing import EmbeddedCluster

SCRIPT = """
import json, sys
from bookkeeper.sync import connect
with connect(sys.argv[1]) as client, client.create_ledger(ensemble_size=1, write_quorum=1, ack_quorum=1) as ledger:
    ledger.append(b"x")
print(json.dumps([name for name, module in sys.modules.items() if hasattr(module, "__path__")]))
"""


def test_a_first_append_loads_only_the_clients_packages():
    with EmbeddedCluster(1) as cluster:
        packages = json.loads(subprocess.check_output([sys.executable, "-c", SCRIPT, cluster.uri]))
    own = {name.split(".")[1] for name in packages if name.startswith("bookkeeper.")}
    assert own == {"client", "metadata", "protocol", "quorum", "runtime", "security", "sync"}
    assert {"cramjam", "cryptography", "h11", "numpy", "rich", "rocksdict", "typer"}.isdisjoint(packages)


def test_every_name_loads_on_first_use():
    assert {*bookkeeper.sync.__all__} <= {*dir(bookkeeper.sync)}
    assert [getattr(bookkeeper.sync, name).__name__ for name in bookkeeper.sync.__all__] == bookkeeper.sync.__all__
    with pytest.raises(AttributeError, match="has no attribute 'Ledger'"):
        bookkeeper.sync.Ledger  # noqa: B018
