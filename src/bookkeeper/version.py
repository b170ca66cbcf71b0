"""What this program is called where it is installed, and which version it is.

The package index has another project under the name `bookkeeper`, so that the distribution has a longer name than the
import and the command, which are both `bookkeeper`.
"""

from __future__ import annotations

import importlib.util
import sys

__version__ = "0.7.0"

DISTRIBUTION = "bookkeeper-ledger"
"""The name that pip knows."""


def install_hint(extra: str) -> str:
    """How to add an extra, such as `zookeeper`.

    The package is on no index: pip resolves its name only in an environment where it is installed already.
    """
    return f"pip install '.[{extra}]' in a clone, or pip install '{DISTRIBUTION}[{extra}]' where it is installed"


def missing_for_bookies() -> str | None:
    """Say why this installation is only a client, or return None if it can run bookies."""
    if importlib.util.find_spec("rocksdict") is not None:
        return None
    return (
        "bookies need the package rocksdict, which is installed by default only on Python 3.11 to 3.14, and this is "
        f"{sys.version_info.major}.{sys.version_info.minor}. Run them on one of those, or try: {install_hint('server')}"
    )
