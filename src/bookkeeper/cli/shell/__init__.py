"""`bookkeeper shell`: BookKeeper's admin shell, with the command names, options and output of Java's 4.17.

As there, a long option takes one dash or two (`-force`, `--force`). Exit code 0 means that the command succeeded.
"""

from __future__ import annotations

from typing import Any

from .. import metadata, recovery, why
from ..options import Commands
from . import (
    autorecovery,
    bookie_ids,
    bookies,
    cluster,
    cookies,
    entry_logs,
    index,
    journals,
    ledgers,
    sanity,
)
from .offline import checks, disks, engines, expansion, formatting, listing, rebuild_index, repair_cookie, update_cookie

app = Commands("Administer clusters and inspect a bookie's files, as with BookKeeper's admin shell.")

SUBJECTS: dict[str, dict[str, Any]] = {
    "Cluster": {
        "initnewcluster": metadata.init_command,
        "metaformat": cluster.metaformat,
        "nukeexistingcluster": cluster.nukeexistingcluster,
        "whatisinstanceid": cluster.whatisinstanceid,
        "clusterinfo": bookies.clusterinfo,
        "simpletest": sanity.simpletest,
    },
    "Running bookies": {
        "listbookies": bookies.listbookies,
        "bookieinfo": bookies.bookieinfo,
        "endpointinfo": bookies.endpointinfo,
        "bookiesanity": sanity.bookiesanity,
    },
    "Ledgers": {
        "listledgers": ledgers.listledgers,
        "ledgermetadata": ledgers.ledgermetadata,
        "readledger": ledgers.readledger,
        "deleteledger": ledgers.deleteledger,
        "why": why.why,
    },
    "Autorecovery and repair": {
        "listunderreplicated": autorecovery.listunderreplicated,
        "whoisauditor": autorecovery.whoisauditor,
        "autorecovery": autorecovery.autorecovery,
        "queryautorecoverystatus": autorecovery.queryautorecoverystatus,
        "lostbookierecoverydelay": autorecovery.lostbookierecoverydelay,
        "triggeraudit": autorecovery.triggeraudit,
        "forceauditchecks": autorecovery.forceauditchecks,
        "recover": recovery.recover,
        "decommissionbookie": recovery.decommissionbookie,
    },
    "Cookies and bookie ids": {
        "repair-cookie": repair_cookie.repair_cookie,
        "cookie_get": cookies.cookie_get,
        "cookie_create": cookies.cookie_create,
        "cookie_update": cookies.cookie_update,
        "cookie_delete": cookies.cookie_delete,
        "cookie_generate": cookies.cookie_generate,
        "updatecookie": update_cookie.updatecookie,
        "updateledgers": bookie_ids.updateledgers,
        "updateBookieInLedger": bookie_ids.update_bookie_in_ledger,
    },
    "Inspecting a bookie's files": {
        "listfilesondisc": listing.listfilesondisc,
        "readjournal": journals.readjournal,
        "lastmark": journals.lastmark,
        "readlog": entry_logs.readlog,
        "readlogmetadata": entry_logs.readlogmetadata,
        "activeledgers": listing.activeledgers,
        "ledger": index.ledger,
    },
    "Preparing and changing a stopped bookie": {
        "initbookie": formatting.initbookie,
        "bookieformat": formatting.bookieformat,
        "expand-storage": expansion.expand_storage,
        "restore-disk": disks.restore_disk,
        "remove-disk": disks.remove_disk,
        "convert-to-db-storage": engines.convert_to_db_storage,
        "convert-to-interleaved-storage": engines.convert_to_interleaved_storage,
    },
    "Checking and rebuilding a stopped bookie's indexes": {
        "localconsistencycheck": checks.localconsistencycheck,
        "check-db-ledgers-index": checks.check_db_ledgers_index,
        "rebuild-db-ledger-locations-index": rebuild_index.rebuild_db_ledger_locations_index,
        "rebuild-db-ledgers-index": rebuild_index.rebuild_db_ledgers_index,
        "regenerate-interleaved-storage-index-file": engines.regenerate_interleaved_storage_index_file,
    },
}
"""The commands by name, under their headings in `--help`."""

COMMANDS = {name: command for commands in SUBJECTS.values() for name, command in commands.items()}

for _subject, _commands in SUBJECTS.items():
    for _name, _command in _commands.items():
        app.command(_name, rich_help_panel=_subject)(_command)
