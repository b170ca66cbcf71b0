"""The blocking API, for scripts, notebooks and Spark tasks.

    import bookkeeper.sync

    with bookkeeper.sync.connect("zk://zk1:2181/ledgers") as bk:
        with bk.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=2, password=b"s") as ledger:
            ledger.append(b"hello")
        with bk.open_ledger(ledger.id, password=b"s") as reader:
            for entry in reader:
                print(entry.id, entry.data)

Names, arguments and errors match the asyncio API. Futures are `concurrent.futures.Future` objects.

- A background thread runs the client, and any number of threads may share its objects. Blocking calls from that thread
  (in a future's callback, for example) or from a forked process raise `WrongLoopError`.
- Calls accept a `timeout` in seconds and raise `TimeoutError` when it expires. A timeout or Ctrl-C cancels the
  operation, but requests already sent may take effect, and `close` continues in the background.
- Once the client is closed, waiting and new calls raise `ClientClosedError`.
- Switching threads costs more than an append, so appends are batched and iterators read ahead, within bounds.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .admin import Admin, connect_admin
    from .client import BookKeeper, connect
    from .kafka import AclAdmin, GroupAdmin, QuotaAdmin, TransactionAdmin, UserAdmin
    from .ledger import LedgerAdvWriter, LedgerReader, LedgerWriter
    from .streams import Namespace, StagedSegment, Staging, StreamReader, StreamWriter, Subscriptions, open_namespace
    from .topics import TopicAdmin, TopicProducer

__all__ = [
    "AclAdmin",
    "Admin",
    "BookKeeper",
    "GroupAdmin",
    "LedgerAdvWriter",
    "LedgerReader",
    "LedgerWriter",
    "Namespace",
    "QuotaAdmin",
    "StagedSegment",
    "Staging",
    "StreamReader",
    "StreamWriter",
    "Subscriptions",
    "TopicAdmin",
    "TopicProducer",
    "TransactionAdmin",
    "UserAdmin",
    "connect",
    "connect_admin",
    "open_namespace",
]

_MODULES = {
    "admin": "Admin connect_admin",
    "client": "BookKeeper connect",
    "kafka": "AclAdmin GroupAdmin QuotaAdmin TransactionAdmin UserAdmin",
    "ledger": "LedgerAdvWriter LedgerReader LedgerWriter",
    "streams": "Namespace StagedSegment Staging StreamReader StreamWriter Subscriptions open_namespace",
    "topics": "TopicAdmin TopicProducer",
}
"""Each module is imported at the first use of one of its names, so that a script loads only what it needs."""


def _load(name: str) -> Any:
    for module, names in _MODULES.items():
        if name == module:
            return importlib.import_module(f"{__name__}.{module}")
        if name in names.split():
            return globals().setdefault(name, getattr(_load(module), name))
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # type checkers go by the imports above
    __getattr__ = _load
