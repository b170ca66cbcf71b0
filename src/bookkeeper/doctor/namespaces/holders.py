"""Explains what holds the space of a topic or stream, which command frees it, and what that deletes. No I/O."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import NamedTuple

from ...streams.dlsn import position_text
from ...streams.space import StreamSpace
from ...topics.topic import OFFSETS_TOPIC, has_retention
from ...topics.usage import Usage
from ...units import human_bytes
from ..wording import duration, examples

TABLE_PREFIX = "table-"
"""The start of the subscriber names that table jobs choose."""

LEAST_AGE_SECONDS = 30


class Holder(NamedTuple):
    size: int
    what: str
    advice: str


def holders(usage: Usage) -> list[Holder]:
    """Return everything that holds space, the largest first."""
    return _largest([*obstacles(usage), *_expired(usage), *_live(usage)])


def obstacles(usage: Usage) -> list[Holder]:
    """Return what keeps space that a deletion or a lower retention might be expected to free, the largest first."""
    return _largest([*_subscribers(usage), *_truncated(usage), *_replaced(usage)])


def _largest(found: list[Holder]) -> list[Holder]:
    return sorted((each for each in found if each.size), reverse=True)


def _command(usage: Usage, verb: str, *arguments: str, options: tuple[str, ...] = ()) -> str:
    options = (*options, "--namespace", usage.namespace)
    words = [*options, "--", *arguments] if arguments[0].startswith("-") else [*arguments, *options]
    return f"`bookkeeper {verb} {shlex.join(words)}`"


def _kind(usage: Usage) -> str:
    return "topic" if usage.topic is not None and usage.topic.name == usage.name else "stream"


def _amount(usage: Usage, size: int) -> str:
    return f"{human_bytes(size)} of {_kind(usage)} {usage.name} in {usage.namespace}"


def _subscribers(usage: Usage) -> Iterator[Holder]:
    held_by, compacted = usage.held_by, any(each.policy.compaction for each in usage.streams)
    effect = "compaction then removes the superseded" if compacted else "retention then deletes the expired"
    for name, size in held_by.items():
        reader = "table job" if name.startswith(TABLE_PREFIX) else "reader"
        command = _command(usage, f"{_kind(usage)} subscribers", usage.name, options=("--delete", name))
        advice = (
            f"run its {reader} again, which loses nothing; reading works on full disks. If it is retired, run "
            f"{command}: {effect} records that it has not read, so it never gets them"
        )
        if others := [each for each in held_by if each != name]:
            advice += f". Records stay while another subscriber holds them: {examples(others)}"
        yield Holder(size, f"subscriber {name} holds {_amount(usage, size)}, which it has not read", advice)


def _truncated(usage: Usage) -> Iterator[Holder]:
    for each in usage.streams:
        where, whole = f"stream {each.stream} in {usage.namespace}", each.truncated - each.before_cut
        command = _command(usage, "stream truncate", each.stream, "0/0/0", options=("--delete",))
        yield Holder(
            whole,
            f"truncated segments hold {human_bytes(whole)} of {where}",
            f"{command} deletes them. No reader sees their records, but earlier metadata backups need them",
        )
        if (cut := each.cut) is not None:
            end = position_text(cut.following)
            command = _command(usage, "stream truncate", each.stream, end, options=("--delete",))
            yield Holder(
                each.before_cut,
                f"truncated records hold {human_bytes(each.before_cut)} of {where}, as only whole segments are deleted",
                f"{command} deletes all records up to the end of segment {cut.last_number}, which are those below "
                f"offset {cut.sequence_id + cut.records}, even unread ones",
            )


def _end_grace(usage: Usage, space: StreamSpace) -> str | None:
    """Return the command that sets the grace period to 0, or None if no policy has one."""
    merging = space.policy.merging
    if space.policy.compaction is None and merging is not None and merging.segment_bytes:
        return _command(usage, "stream policy", space.stream, options=("--merge-grace", "0"))
    if usage.topic is not None and usage.topic.compaction_enabled:
        return _command(usage, "topic alter", usage.topic.name, options=("--config", "file.delete.delay.ms=0"))
    if space.policy.compaction is not None:
        return _command(usage, "stream policy", space.stream, options=("--compaction-grace", "0"))
    return None


def _replaced(usage: Usage) -> Iterator[Holder]:
    if size := usage.by_reason["replaced"]:
        advice = "stream maintenance deletes them after their grace period"
        if command := _end_grace(usage, max(usage.streams, key=lambda each: each.replaced)):
            advice = (
                f"{command} ends their grace period, and a broker or stream maintenance then deletes them. No readable "
                "record is lost, but a restore that does not roll forward needs them: set the period back afterwards"
            )
        yield Holder(size, f"ledgers that compaction or merging has replaced hold {_amount(usage, size)}", advice)


def _expired(usage: Usage) -> Iterator[Holder]:
    if size := sum(each.expired for each in usage.streams):
        command = _command(usage, "stream purge", max(usage.streams, key=lambda each: each.expired).stream)
        advice = f"a running node or broker deletes them within a minute. {command} does so now, or says why it cannot"
        yield Holder(size, f"expired records hold {_amount(usage, size)}", advice)


def _live(usage: Usage) -> Iterator[Holder]:
    if not usage.streams or usage.name == OFFSETS_TOPIC:
        return
    size = sum(each.live - each.expired for each in usage.streams)
    what, largest = f"live records hold {_amount(usage, size)}", max(usage.streams, key=lambda each: each.live)
    if is_open := sum(each.open for each in usage.streams):
        what += f", {human_bytes(is_open)} of them in open segments"
    dirtiest = max(usage.streams, key=lambda each: each.uncompacted + each.open)
    if dirtiest.policy.compaction and 10 * (dirtiest.uncompacted + dirtiest.open) > largest.live:
        verbs = ("stream recover", "stream compact") if dirtiest.open else ("stream compact",)
        steps = " and ".join(_command(usage, verb, dirtiest.stream) for verb in verbs)
        advice = (
            f"{_end_grace(usage, dirtiest)}, then {steps} delete the superseded records at once, if a copy of the "
            "others fits on the disks. Earlier metadata backups need them: take a new one, and set the period back"
        )
    elif largest.policy.compaction or (usage.topic is not None and not has_retention(usage.topic)):
        command = _command(usage, f"{_kind(usage)} delete", usage.name)
        advice = f"its policy keeps them, so add disks. {command} deletes it with all its records"
    else:
        advice = _shorter_retention(usage, largest)
    yield Holder(size, what, advice)


def _shorter_retention(usage: Usage, largest: StreamSpace) -> str:
    """Suggest an age that expires about half of the largest partition, or more."""
    age, retention = max(largest.median_age, LEAST_AGE_SECONDS), largest.policy.retention
    if retention is not None and retention.age_limit is not None and age >= retention.age_limit:
        age = retention.age_limit / 2
    unit = next((each for each in (86400, 3600, 60) if age >= 2 * each), 1)
    seconds = int(age // unit * unit)
    if usage.topic is not None and not (retention and retention.min_segments):
        setting = f"retention.ms={seconds * 1000}"
        command = _command(usage, "topic alter", usage.topic.name, options=("--config", setting))
    else:
        options = "--retention", "auto", "--max-age", f"{seconds}s", "--min-segments", "0"
        command = _command(usage, "stream policy", largest.stream, options=options)
    advice = (
        f"{command} deletes from about half to all of that: every record once it is {duration(seconds)} old, until you "
        "raise that limit, even if a consumer group has not read it"
    )
    if behind := sorted({name for each in usage.streams for name in each.subscribers}):
        verb = "keeps" if retention is None or retention.protect_subscriptions else "also deletes"
        advice += f". It {verb} what these subscribers have not read: {examples(behind)}"
    if largest.open and usage.topic is None:
        advice += ". The open segment stays until its writer closes it or fails"
    return advice
