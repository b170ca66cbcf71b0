"""The examples that end a command's help and its section of `docs/commands.md`.

`tests/integration/test_help_examples.py` runs them, and fails for a new example until it has a check there.
"""

from __future__ import annotations

from typing import Any

EXAMPLES: dict[str, dict[str, str]] = {
    "localbookie": {
        "Run three bookies whose data is deleted when they stop": "bookkeeper localbookie",
        "Keep the data in a directory, and also serve Kafka clients": (
            "bookkeeper localbookie --dir bk-data --broker-port 9092"
        ),
    },
    "bookie": {
        "Run a bookie with the settings in a file": "bookkeeper bookie --conf bk_server.conf",
        "Serve its data, but accept no new entries": "bookkeeper bookie --conf bk_server.conf --readonly",
    },
    "broker": {
        "Serve Kafka clients on this machine": "bookkeeper broker --port 9092",
        "Read the settings from a file, and override one": (
            "bookkeeper broker --properties broker.properties -X num.partitions=6"
        ),
    },
    "doctor": {
        "Check whether the cluster needs attention": "bookkeeper doctor",
        "Check the cluster that a settings file names, and print JSON": (
            "bookkeeper doctor --conf bk_server.conf --json"
        ),
    },
    "config check": {
        "Check a settings file before you start its bookie": "bookkeeper config check --conf bk_server.conf",
    },
    "bookies list": {
        "Show each bookie's state and free space": "bookkeeper bookies list",
        "Wait up to two minutes for three writable bookies": "bookkeeper bookies list --wait 3 --timeout 2m",
    },
    "rebalance": {
        "Show what would move": "bookkeeper rebalance",
        "Move the data at up to 100 MB per second": "bookkeeper rebalance --apply --rate 100MB",
        "Empty a bookie that you have made read-only": "bookkeeper rebalance --drain bookie1:3181 --apply",
    },
    "losses": {
        "List the ledgers that cannot be recovered": "bookkeeper losses",
        "Permanently give up the entries that only a destroyed bookie held": (
            "bookkeeper losses --all --gone bookie1:3181 --apply"
        ),
    },
    "metadata backup": {"Back up the metadata to a file": "bookkeeper metadata backup metadata.backup"},
    "metadata init": {
        "Create the cluster before you start its first bookie": "bookkeeper metadata init --conf bk_server.conf",
    },
    "repair pause": {"Pause repairs before planned maintenance": "bookkeeper repair pause"},
    "repair recover": {
        "List the ledgers that use a bookie": "bookkeeper repair recover bookie1:3181 --query",
        "Re-replicate them to other bookies": "bookkeeper repair recover bookie1:3181",
    },
    "stream create": {
        "Create the stream orders": "bookkeeper stream create orders",
        "Create a stream of typed rows": "bookkeeper stream create sales --columns 'id bigint, price double'",
    },
    "stream list": {
        "List the top-level streams": "bookkeeper stream list",
        "Include nested streams, such as orders/eu": "bookkeeper stream list --recursive",
    },
    "stream info": {"Show the writer and the segments of orders": "bookkeeper stream info orders"},
    "stream append": {
        "Append a record, and create the stream if necessary": "echo hello | bookkeeper stream append orders --create",
        "Append each line of a compressed file": "bookkeeper stream append orders orders.log.gz --text",
        "Append records with keys": r"printf 'tea\t3\ncake\t5\n' | bookkeeper stream append prices --create --keys",
    },
    "stream read": {
        "Print all records": "bookkeeper stream read orders",
        "Print the last ten records with their positions": "bookkeeper stream read orders --from last:10 --json",
        "Print the records of the last hour": "bookkeeper stream read orders --from '1h ago'",
        "Print the next 100 records of the subscriber billing, and save its position": (
            "bookkeeper stream read orders --subscriber billing --count 100"
        ),
    },
    "stream tail": {
        "Print records as they are appended": "bookkeeper stream tail orders",
        "Print the last ten records first": "bookkeeper stream tail orders --from last:10",
    },
    "stream policy": {
        "Show a stream's policy": "bookkeeper stream policy orders",
        "Expire records after seven days, or beyond 100 GiB": (
            "bookkeeper stream policy orders --max-age 7d --max-bytes 100GiB"
        ),
        "Keep only the last record of each key": "bookkeeper stream policy prices --compact",
        "Make compression the namespace's default": "bookkeeper stream policy --default --compression lz4",
    },
    "stream maintain": {
        "Apply the policies once": "bookkeeper stream maintain",
        "Apply them every five minutes until Ctrl-C": "bookkeeper stream maintain --every 5m",
    },
    "topic create": {
        "Create a topic with six partitions": "bookkeeper topic create orders --partitions 6",
        "Create a topic that keeps the last record of each key": (
            "bookkeeper topic create prices --config cleanup.policy=compact"
        ),
    },
    "topic list": {"List the topics with their partition counts": "bookkeeper topic list"},
    "topic info": {"Show the partitions of orders": "bookkeeper topic info orders"},
    "topic consume": {
        "Print all records with their keys": "bookkeeper topic consume orders --keys",
        "Search the last hour": "bookkeeper topic consume orders --from '1h ago' --search refund --json",
    },
    "topic produce": {"Write a record with a key": "echo paid | bookkeeper topic produce orders --key order-7"},
    "topic subscribers": {
        "List the subscribers of all partitions": "bookkeeper topic subscribers orders",
        "Stop keeping records for a retired job": "bookkeeper topic subscribers orders --delete audit",
    },
    "topic alter": {
        "Raise the number of partitions to twelve": "bookkeeper topic alter orders --partitions 12",
        "Expire records after one day": "bookkeeper topic alter orders --config retention.ms=86400000",
        "Return to the default retention": "bookkeeper topic alter orders --reset retention.ms",
    },
    "group info": {"Show how far the group billing is behind": "bookkeeper group info billing"},
    "acl add": {
        "Let a user read the topic orders in the consumer group billing": (
            "bookkeeper acl add --principal User:billing --operation Read --topic orders --group billing"
        ),
    },
    "quota set": {
        "Limit one user's producers": "bookkeeper quota set --user billing --producer-byte-rate 10MB",
        "Limit each other user": "bookkeeper quota set --user '*' --producer-byte-rate 1MB --consumer-byte-rate 5MB",
    },
    "acl list": {"List the ACLs of a topic": "bookkeeper acl list --topic orders"},
    "acl remove": {
        "Remove a user's ACLs for a topic": "bookkeeper acl remove --principal User:billing --topic orders",
    },
}
"""For each command, a sentence that introduces an example, mapped to the example's shell command line."""

WITHOUT_URI = {"localbookie", "bookie", "config check", "metadata init"}
"""The commands whose examples do not rely on `BOOKKEEPER_URI`."""


def add_examples(path: str, command: Any) -> None:
    """Make the help of the Typer command at `path`, and that of its subcommands, end with their examples."""
    for name, child in getattr(command, "commands", {}).items():
        add_examples(f"{path} {name}", child)
    if path not in EXAMPLES:
        return
    format_help = command.format_help

    def with_examples(context: Any, formatter: Any) -> None:
        format_help(context, formatter)
        # Typer wraps an epilog to the terminal's width, after which a command can no longer be pasted.
        formatter.write("\nExamples:\n" if path in WITHOUT_URI else "\nExamples (set BOOKKEEPER_URI, or add --uri):\n")
        for sentence, line in EXAMPLES[path].items():
            formatter.write(f"\n  {sentence}:\n    {line}\n")

    command.format_help = with_examples
