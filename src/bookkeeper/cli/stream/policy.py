"""`bookkeeper stream policy`: show and change the stored policy of a stream or a namespace."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any

import typer

from ... import Codec, Compression, Namespace, OffloadedFiles, RetentionMode, StreamPolicy, Visibility
from ...namespace.tools.shown_policy import policy_in_force, shown_policy
from ...runtime import Runtime
from ...streams.retention.policies import CODEC, FIELD_GROUPS, OFFLOADED_FILES
from ...topics.usage import stream_usage
from ...units import parse_duration, parse_size
from ..options import ForceOption, JsonOption, duration_option, size_option
from ..output import EXIT_USAGE, confirm, fail, print_json, print_notice, print_table
from .common import IgnoreTopicOption, NamespaceOptions
from .space import explain_space


class CompressionName(StrEnum):
    NONE = "none"
    LZ4 = "lz4"


@dataclass(frozen=True)
class Changes:
    """The options of `stream policy`, named like the policy fields they set. None leaves a field unchanged."""

    mode: Annotated[
        RetentionMode | None,
        typer.Option("--retention", help="Delete nothing, only truncated segments, or also by age and size."),
    ] = None
    max_age: Annotated[
        str | None, typer.Option("--max-age", metavar="TIME", help="Expire older records: 90s, 30m, 12h, 7d or none.")
    ] = None
    max_bytes: Annotated[
        str | None,
        typer.Option("--max-bytes", metavar="SIZE", help="Expire the oldest segments beyond this size: 10GiB or none."),
    ] = None
    min_segments: Annotated[
        int | None, typer.Option("--min-segments", min=0, help="Always keep this many completed segments.")
    ] = None
    protect_subscriptions: Annotated[
        bool | None,
        typer.Option("--protect-subscribers/--no-protect-subscribers", help="Keep records that a subscriber needs."),
    ] = None
    offloaded_files: Annotated[
        OffloadedFiles | None,
        typer.Option("--offloaded-files", help="Keep offloaded files, or delete them with their records."),
    ] = None
    roll_age: Annotated[
        str | None, typer.Option("--roll-age", metavar="TIME", help="Roll segments at this age, or none.")
    ] = None
    roll_bytes: Annotated[
        str | None, typer.Option("--roll-bytes", metavar="SIZE", help="Roll segments at this size, or none.")
    ] = None
    roll_records: Annotated[
        str | None, typer.Option("--roll-records", help="Roll segments at this record count, or none.")
    ] = None
    buffer_bytes: Annotated[int | None, size_option("--buffer-bytes", help="Target size of an entry.")] = None
    linger: Annotated[
        float | None, duration_option("--linger", help="Seconds that a record may wait for its entry to fill.")
    ] = None
    visibility: Annotated[
        Visibility | None, typer.Option("--visibility", help="When acknowledged records become visible.")
    ] = None
    compression: Annotated[CompressionName | None, typer.Option("--compression", help="Compression of entries.")] = None
    ensemble_size: Annotated[int | None, typer.Option("--ensemble", min=1, help="Bookies per segment.")] = None
    write_quorum: Annotated[int | None, typer.Option("--write-quorum", min=1, help="Copies of each entry.")] = None
    ack_quorum: Annotated[int | None, typer.Option("--ack-quorum", min=1, help="Copies an append waits for.")] = None
    codec: Annotated[Codec | None, typer.Option("--codec", help="kv1 enables keys, headers and timestamps.")] = None
    primary: Annotated[
        str | None, typer.Option("--groups", help="Store new segments only in these bookie groups: ssd,nvme or '*'.")
    ] = None
    secondary: Annotated[
        str | None, typer.Option("--secondary-groups", help="Groups to use when --groups has too few bookies, or ''.")
    ] = None
    compact: Annotated[
        bool | None, typer.Option("--compact/--no-compact", help="Keep only the last record of each key.")
    ] = None
    min_lag: Annotated[
        float | None, duration_option("--min-lag", help="Seconds for which a record is not compacted.")
    ] = None
    max_lag: Annotated[
        str | None, typer.Option("--max-lag", metavar="TIME", help="Compact older records at any ratio, or none.")
    ] = None
    min_dirty_ratio: Annotated[
        float | None,
        typer.Option("--min-dirty-ratio", min=0, max=1, help="Compact once this share of the bytes is new."),
    ] = None
    delete_retention: Annotated[
        float | None, duration_option("--delete-retention", help="Seconds that compaction keeps a tombstone.")
    ] = None
    grace: Annotated[
        float | None,
        duration_option("--compaction-grace", help="Seconds to keep replaced ledgers for metadata backups."),
    ] = None
    merge: Annotated[
        bool | None, typer.Option("--merge/--no-merge", help="Merge small segments, which Java then cannot read.")
    ] = None
    merge_segment_bytes: Annotated[
        int | None, size_option("--merge-bytes", help="Size limit of a merged segment; 0 is off. Default: 128MiB.")
    ] = None
    merge_min_segments: Annotated[
        int | None,
        typer.Option("--merge-segments", min=2, max=256, help="Small segments that start a merge. Default: 64."),
    ] = None
    merge_grace: Annotated[
        float | None, duration_option("--merge-grace", help="Like --compaction-grace, for other streams.")
    ] = None

    def values(self) -> dict[str, Any]:
        given = {name: value for name, value in vars(self).items() if value is not None}
        if self.compression is not None:
            given["compression"] = Compression[self.compression.name]
        for name in given.keys() & {"primary", "secondary"}:
            given[name] = [part.strip() for part in given[name].split(",") if part.strip()]
        return {name: _quantity(name, value) if name in PARSERS else value for name, value in given.items()}


def _parse_count(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,18}(\.[0-9]+)? ?", text):
        raise ValueError(f"{text!r} is not a number")
    return int(float(text))


PARSERS: dict[str, Callable[[str], float]] = {
    "max_age": parse_duration,
    "max_lag": parse_duration,
    "roll_age": parse_duration,
    "max_bytes": parse_size,
    "roll_bytes": parse_size,
    "roll_records": _parse_count,
}
"""The parser of each limit that `none` removes."""


def _quantity(name: str, text: str) -> float | None:
    try:
        return None if text == "none" else PARSERS[name](text)
    except ValueError as error:
        fail(f"invalid --{name.replace('_', '-')}: {error}; `none` removes the limit", EXIT_USAGE)


def policy(
    at: NamespaceOptions,
    changes: Changes,
    name: Annotated[str | None, typer.Argument(metavar="STREAM", help="Stream name. Omit it with --default.")] = None,
    default: Annotated[bool, typer.Option("--default", help="Use the namespace's default policy instead.")] = False,
    reset: Annotated[bool, typer.Option("--reset", help="First remove the stored policy, except the codec.")] = False,
    as_json: JsonOption = False,
    ignore_topic: IgnoreTopicOption = False,
    encoded: Annotated[
        bool, typer.Option("--encoded", help="With --codec kv1, trust stored payloads that look like keyed records.")
    ] = False,
) -> None:
    """Show or change retention, compaction, merging, rolling, batching, replication, placement and codec.

    Setting --max-age or --max-bytes turns automatic retention on, unless --retention is set to explicit.
    `stream maintain` applies retention, compaction and merging. Writers read the policy when they open.
    """
    if (name is None) != default:
        fail("name a stream, or pass --default for the namespace's default policy", EXIT_USAGE)
    values = changes.values()
    if reset:
        values = {field: None for field in FIELD_GROUPS if field != CODEC} | values
    target = (at.target() if name is None else at.describe(name)) if values else None

    async def work(namespace: Namespace, _: Runtime) -> StreamPolicy:
        if target is not None:
            await namespace.update_policy(name, ignore_topic=ignore_topic, encoded=encoded, **values)
            print_notice(f"changed the policy of {target}")
            if name is not None and any(values.get(each) is not None for each in ("max_age", "max_bytes")):
                await explain_space(stream_usage(namespace, name))
        return await policy_in_force(namespace, name)

    shown = shown_policy(at.run(work))
    if as_json:
        print_json(shown)
        return
    rows = [(key, shown.pop(key)) for key in (CODEC, OFFLOADED_FILES) if key in shown]
    rows += [(f"{group}.{key}", _text(value)) for group, each in shown.items() for key, value in each.items()]
    print_table(None, ("setting", "value"), rows)


def enable_merging(at: NamespaceOptions, force: ForceOption = False) -> None:
    """Let the streams of a namespace that release 0.3.0 or earlier created merge their small segments.

    Compacted streams then merge, and others with `stream policy --merge`. Those releases cannot use a merged stream, so
    upgrade all brokers, applications and jobs first. Newer namespaces do not need this command.
    """
    target = at.target()
    if at.run(lambda namespace, _: namespace.context.defaults.merging_enabled()):
        print_notice(f"merging is already enabled in {target}")
        return
    confirm(f"Let streams in {target} merge, so that release 0.3.0 and earlier cannot use them?", force)
    at.run(lambda namespace, _: namespace.enable_merging(), doing="enabling merging")
    print_notice(f"merging is enabled in {target}")


def _text(value: object) -> str:
    return (",".join(value) or "none") if isinstance(value, list) else str(value).lower()
