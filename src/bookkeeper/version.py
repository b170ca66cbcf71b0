"""What this program is called where it is installed, and which version it is.

The package index has another project under the name `bookkeeper`, so that the distribution has a longer name than the
import and the command, which are both `bookkeeper`.
"""

from __future__ import annotations

__version__ = "0.8.0"

DISTRIBUTION = "bookkeeper-ledger"
"""The name that pip knows."""


def install_hint(extra: str) -> str:
    """How to add an extra, such as `zookeeper`.

    The package is on no index: pip resolves its name only in an environment where it is installed already.
    """
    return f"pip install '.[{extra}]' in a clone, or pip install '{DISTRIBUTION}[{extra}]' where it is installed"
