"""The rows for the commands and the console's pages."""

import asyncio
import shlex
from pathlib import Path
from tempfile import TemporaryDirectory

from bookkeeper.config import ServerConfiguration
from bookkeeper.console.monitor import Monitor
from bookkeeper.console.namespaces import Namespaces
from bookkeeper.console.service import ConsoleOptions, _views
from bookkeeper.web.messages import Request

from .broker_apis import topic_of
from .cluster import NAMESPACE, URI
from .history import PARTITIONS, SINKS, STREAMS
from .rows import CLUSTER, Grows, Row
from .stream_calls import COMPACTED, DELETES, MERGES, RENAMES, VERIFIES, abandoned, subscribed


def command(name, arguments="", *, stdin=None, codes=(0,), **options):
    """Return the row of a command. Its arguments may name the `{stream}`, its `{topic}`, a new `{file}`, and
    the result of `prepare` as `{prepared}`."""

    def run(cluster, stream, prepared):
        with TemporaryDirectory() as directory:
            given = arguments.format(
                stream=stream, topic=topic_of(stream), file=Path(directory, "file"), prepared=prepared
            )
            cluster.command(*name.split(), *shlex.split(given), stdin=stdin, codes=codes)

    if "{stream}" not in arguments:
        options.setdefault("streams", PARTITIONS if "{topic}" in arguments else CLUSTER)
    return Row(f"bookkeeper {name}", run, arguments.replace("{stream}", "").replace("{topic}", "").strip(), **options)


def offload(cluster, stream, _):
    """Run the job of `spark offload --apply --delete` for the segments of the last day."""
    with TemporaryDirectory() as directory:
        assert cluster.offload(stream, directory, delete=True, apply=True).deleted


def every_ledger(verb, per_segment=2):
    return Grows(f"it {verb} every ledger of the cluster", per_segment)


MEASURES = Grows("it adds up the ledgers of every segment", 3)

QUOTA = "--user a --producer-byte-rate 1MB"
ACL = "--principal User:a --operation read --topic plain"

COMMAND_ROWS = [
    command("stream create", "new"),
    command("stream add-columns", "{stream} 'note string'", codes=(1,)),
    command("stream list", "--recursive"),
    command("stream info", "{stream}", grows=MEASURES),
    command("stream append", "{stream} --key k", stdin="value\n", streams=PARTITIONS),
    command("stream append", "{stream}", stdin="value\n", streams=SINKS),
    command("stream read", "{stream} --count 1"),
    command("stream read", "{stream} --from last:3", grows=COMPACTED),
    command("stream tail", "{stream} --from last:1 --count 1", grows=COMPACTED),
    command("stream subscribers", "{stream} --lag", prepare=subscribed),
    command("stream sinks"),
    command("stream archives"),
    command("stream verify", "{stream}", grows=VERIFIES),
    command("stream truncate", "{stream} 2/0/0 --delete", grows=COMPACTED),
    command("stream policy", "{stream}"),
    command("stream purge", "{stream}"),
    command("stream compact", "{stream}", streams=("table/0",)),
    command("stream maintain", grows=MERGES),
    command("stream enable-merging", "--force"),
    command("stream recover", "{stream}", prepare=abandoned),
    command("stream seal", "{stream} --force"),
    command("stream rename", "{stream} renamed", streams=SINKS, grows=RENAMES),
    command("stream delete", "{stream} --force", streams=SINKS, grows=DELETES),
    command("topic create", "new"),
    command("topic list", grows=MEASURES),
    command("topic info", "{topic}", grows=MEASURES),
    command("topic consume", "{topic} --count 1", streams=PARTITIONS),
    command("topic consume", "{topic} --from last:3", streams=PARTITIONS, grows=COMPACTED),
    command("topic produce", "{topic} --key k", stdin="value\n", streams=PARTITIONS),
    command("topic subscribers", "{topic}"),
    command("topic alter", "{topic} --partitions 2 --config segment.ms=86400000"),
    command("topic enable-compaction", "table --force"),
    command("topic delete", "{topic} --force", grows=DELETES),
    command("group list"),
    command("group info", "old"),
    command("group reset", "old --to latest --force"),
    command("group delete", "old --force"),
    command("acl add", ACL),
    command("acl list"),
    command("acl remove", f"{ACL} --force", prepare=lambda cluster, _: cluster.command("acl", "add", *ACL.split())),
    command("user set", "a", stdin="password\n"),
    command("user list"),
    command("quota set", QUOTA),
    command("quota list"),
    command("quota delete", "--user a", prepare=lambda cluster, _: cluster.command("quota", "set", *QUOTA.split())),
    command("transaction list"),
    command(
        "user delete", "a --force", prepare=lambda cluster, _: cluster.command("user", "set", "a", stdin="secret\n")
    ),
    command("metadata backup", "{file}", grows=Grows("it copies the record of every ledger and segment", 4)),
    command("metadata upgrade", "--force", grows=Grows("its search for namespaces visits offload records", 1)),
    command("metadata resume-gc", "--force"),
    command("doctor", codes=(0, 1), grows=every_ledger("checks the replicas of")),
    command("losses", grows=every_ledger("checks the replicas of")),
    command("rebalance", grows=every_ledger("weighs")),
    command("bookies list"),
    command("bookies assign", "b1:3181 --rack /a --new"),
    command("repair status"),
    command("repair pause"),
    command("repair resume"),
    command("repair list"),
    command("repair audit", codes=(0, 1)),
    command("repair delay", "--set 10"),
    command("repair recover", "b1:3181 --query", grows=every_ledger("looks for the bookie in")),
    command("ledger why", "0 0"),
    command("ledger create"),
    command(
        "ledger append",
        "{prepared}",
        stdin="value\n",
        prepare=lambda cluster, _: cluster.command("ledger", "create").strip(),
    ),
    command("ledger read", "0"),
    command("ledger tail", "0"),
    command("ledger metadata", "0"),
    command("ledger list", "--long", grows=every_ledger("lists")),
    command("ledger delete", "0 --force --ignore-stream"),
    command("shell whatisinstanceid"),
    command("shell clusterinfo"),
    command("shell simpletest", "--numEntries 3"),
    command("shell listbookies", "--all"),
    command("shell bookieinfo"),
    command("shell endpointinfo", "--bookieid b1:3181"),
    command("shell listledgers", "--meta", grows=every_ledger("lists")),
    command("shell ledgermetadata", "--ledgerid 0"),
    command("shell readledger", "--ledgerid 0"),
    command("shell deleteledger", "--ledgerid 0 --force --ignore-stream"),
    command("shell why", "0 0"),
    command("shell listunderreplicated"),
    command("shell whoisauditor", codes=(0, 1)),
    command("shell autorecovery", "--disable"),
    command("shell queryautorecoverystatus"),
    command("shell lostbookierecoverydelay", "--set 10"),
    command("shell triggeraudit", codes=(0, 1)),
    command("shell forceauditchecks", "--checkallledgerscheck"),
    command("shell recover", "b1:3181 --query", grows=every_ledger("looks for the bookie in")),
    command("version"),
    Row("bookkeeper spark offload", offload, streams=("archive/0",)),
]

NOT_RUN = {
    "it does the work of the row for EndTxn, after replaying one log as `group reset` does": "transaction abort",
    "it runs a server, whose requests have their own rows or benchmarks": "bookie, autorecovery, broker, console",
    "it starts a cluster of its own, which has no history": "node, localbookie, demo, demo-heal, demo-site, "
    "spark demo, spark demo-pipeline",
    "it needs nodes with join files, and reads ledgers only to restore, drain or decommission": "cluster create, "
    "cluster install, cluster status, cluster invite, cluster move, cluster refill, cluster retire, cluster recover",
    "it needs nodes with join files, and reads no stream": "cluster replace-ca, profile create, profile list, "
    "profile revoke",
    "it needs a bucket, and reads every ledger or none": "tier enable, tier status, tier flush, tier verify, "
    "tier claim, tier disable, tier recover",
    "it passes a join file, or creates an empty cluster": "prepare-container",
    "it measures the load that it generates itself": "bench write, bench read, bench tail, bench stream write, "
    "bench stream read, bench stream tail",
    "it works on one bookie's settings, files or cookie, and reads no stream": "config check, config set, "
    "config reset, bookies readonly, shell bookiesanity, shell repair-cookie, shell cookie_get, shell cookie_create, "
    "shell cookie_update, shell cookie_delete, shell cookie_generate, shell updatecookie, shell listfilesondisc, "
    "shell readjournal, shell lastmark, shell readlog, shell readlogmetadata, shell activeledgers, shell ledger, "
    "shell initbookie, shell bookieformat, shell expand-storage, shell restore-disk, shell remove-disk, "
    "shell convert-to-db-storage, shell convert-to-interleaved-storage, shell localconsistencycheck, "
    "shell check-db-ledgers-index, shell rebuild-db-ledger-locations-index, shell rebuild-db-ledgers-index, "
    "shell regenerate-interleaved-storage-index-file, disks add, disks remove, disks restore, disks repair-cookie, "
    "disks unpack-fences",
    "it needs a store without a cluster, or stopped bookies, and writes or removes every record": "metadata restore, "
    "metadata init, shell initnewcluster, shell metaformat, shell nukeexistingcluster",
    "it needs a restored store, and `bench/restores.py` measures it beside old segments": "metadata roll-forward",
    "it reads all of a backup file, and no cluster": "metadata verify",
    "it needs a stopped bookie, and must look for it in every ledger": "shell decommissionbookie, "
    "bookies decommission, shell updateledgers, shell updateBookieInLedger",
    "it needs a JVM, and its input is every ledger that it is given": "spark rereplicate, spark rebuild, spark scrub, "
    "spark mend, spark export, spark usage",
    "it needs a JVM; its planning and its commits are the rows of `StreamPlanner` and `publish_segments`": (
        "spark export-stream, spark ingest, spark to-table"
    ),
}
"""The commands that this table cannot run, by the reason."""


# --- the console ---


def views(runtime):
    monitor = Monitor(runtime, ServerConfiguration.from_mapping({"metadataServiceUri": URI}), interval=3600)
    namespaces = Namespaces(monitor, [NAMESPACE])
    return (monitor, namespaces), _views(monitor, namespaces, ConsoleOptions())


async def console(cluster, _=None):
    """Start a console, and return its views once it has checked the ledgers and streams."""
    (monitor, namespaces), found = views(cluster.runtime)
    monitor.start()
    namespaces.start()
    async with asyncio.timeout(60):
        census = await namespaces.open(NAMESPACE)
        while None in (monitor.scan.finished, monitor.stream_pass.finished, census.checked_at):
            await asyncio.sleep(1)
    return found


def page(name, case="", *, streams=CLUSTER, grows=None, **parameters):
    async def run(_, stream, pages):
        given = {key: value.format(stream=stream, topic=topic_of(stream)) for key, value in parameters.items()}
        given = {key.removesuffix("_"): value for key, value in given.items()}
        shown = await pages[name](Request("GET", f"/api/{name}", given))
        assert "'error': '" not in str(shown).replace("'error': ''", "") or name in ("cluster", "bookies"), shown

    return Row(f"Console.{name}", run, case, prepare=console, streams=streams, grows=grows)


CONSOLE_ROWS = [
    Row("Console.start", lambda c, *_: console(c), streams=CLUSTER, grows=every_ledger("indexes and measures", 5)),
    page("status"),
    page("cluster"),
    page("machines"),
    page("bookies"),
    page("ledgers"),
    page("ledger", id="0"),
    page("streams"),
    page("stream", name_="{stream}", streams=STREAMS, grows=COMPACTED),
    page("records", "latest", name_="{stream}", streams=STREAMS, grows=COMPACTED),
    page("records", "earliest", name_="{stream}", from_="earliest", streams=STREAMS, grows=COMPACTED),
    page("space"),
    page("topics"),
    page("topic", name_="{topic}", streams=PARTITIONS, grows=COMPACTED),
    page("groups"),
    page("group", name_="old"),
]
