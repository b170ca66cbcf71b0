"""The result of rolling forward. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from ..errors import StreamMetadataError
from ..record_format import RecordFormat, Style
from ..topics.errors import TopicError
from ..units import date_text

SHOWN_IDS = 20

SITE_STEPS = (
    "next: make sure that the earlier site is off, and give the clients this site's address and new profiles",
    "next: restart transactional producers, and lower any offset that is stored elsewhere to those above",
    "next: `bookkeeper metadata resume-gc` is the last step, which resumes retention and ends this report",
    "docs/recover/site.md has the steps for Spark, table jobs and saved positions",
)
DRILL_STEPS = (
    "next: read what you want to check, and then destroy this drill. What is written here never reaches the bucket, "
    "whose owner can delete the objects of this point after a day",
)


@dataclass(frozen=True, slots=True)
class RestoredStream:
    """The changes that rolling forward has made to one stream."""

    namespace: str
    name: str
    topic: str | None = None
    """The topic of which it is a partition."""
    new: bool = False
    """Whether the backup lacks it."""
    segments: int = 0
    """The segments that were open in the backup or are newer, and are back."""
    records: int = 0
    """The records in those segments."""
    gaps: tuple[tuple[int, int], ...] = ()
    """The first and last offset of each range that is not back whole. These offsets are not used again."""
    former_name: str | None = None
    """Its name in the backup, or the name that a newer stream has taken."""
    problem: str | None = None
    """The reason why it could not be rolled forward."""


@dataclass(frozen=True, slots=True)
class StreamEnd:
    """Where a stream ended when a site started from the bucket. Later offsets are used again."""

    namespace: str
    name: str
    topic: str | None
    """The topic of which it is a partition."""
    offset: int
    """The offset, or sequence id, that the site's first new record gets."""


@dataclass(frozen=True, slots=True)
class SiteReport:
    """What a site that has started from the bucket has got."""

    cut_ms: int
    """The time of the recovery point, in epoch milliseconds. All that was acknowledged before it is back."""
    is_drill: bool
    incomplete_ledgers: tuple[int, ...]
    """Up to 100 ledgers that are exceptions to that."""
    ends: tuple[StreamEnd, ...]


@dataclass(slots=True)
class Notes:
    """Collects the fields of these names for a `RollForwardReport`."""

    repeated: set[str] = field(default_factory=set)
    doubts: set[str] = field(default_factory=set)
    uncertain: set[tuple[str, str]] = field(default_factory=set)

    @contextmanager
    def unless_damaged(self, subject: str) -> Iterator[None]:
        """Report an error that another attempt would not overcome, so that it does not keep all streams closed."""
        try:
            yield
        except (StreamMetadataError, TopicError) as error:
            self.doubts.add(f"cannot repeat the changes to {subject}: {error}")


@dataclass(frozen=True, slots=True)
class RollForwardReport:
    """The streams that a restore has brought back from the bookies, and the ledgers that it could not place."""

    streams: tuple[RestoredStream, ...]
    left_over: tuple[int, ...]
    """The ledgers that still have no metadata: plain ledgers, and segments of Java or of releases up to 0.4.0."""
    unpublished: tuple[int, ...]
    """The staged ledgers for which no commit was found. They are deleted once garbage collection resumes."""
    skipped_bookies: tuple[str, ...]
    """The bookies that were not waited for."""
    may_lack_commits: bool = False
    """Whether evidence of Spark's commits and offloads may be gone, because the backup is about a day old or older, or
    rolling forward was forced. `unpublished` may then hold committed records."""
    repeated: tuple[str, ...] = ()
    """The deletions, truncations and other changes since the backup that were repeated."""
    doubts: tuple[str, ...] = ()
    """The changes whose outcome is unknown or that cannot be repeated, each with what to do."""
    uncertain: tuple[tuple[str, str], ...] = ()
    """The namespace and name of each stream whose settings may be outdated. An empty name stands for the defaults."""
    may_lack_decisions: bool = True
    """Whether changes may be missing from `repeated`: as for `may_lack_commits`, or older releases were in use."""
    namespaces: tuple[str, ...] = ()
    site: SiteReport | None = None
    """Set if the cluster has started from the bucket."""

    def __str__(self) -> str:
        groups = defaultdict(list)
        for each in self.streams:
            groups[f"{'topic' if each.topic else 'stream'} {each.topic or each.name} in {each.namespace}"].append(each)
        lines = [line for title, streams in sorted(groups.items()) for line in _describe(title, streams)]
        if self.site is not None:  # its operator knows of no backup to compare with
            lines = [*_describe_site(self.site), *(line for each in self.streams for line in _describe_flaws(each))]
        lines += [f"repeated: {each}" for each in self.repeated] + [f"check: {each}" for each in self.doubts]
        lines += [
            f"check: the {f'settings of {name}' if name else 'default settings'} in {path} may have changed after the "
            "backup: see `bookkeeper stream policy` or `bookkeeper topic info`"
            for path, name in self.uncertain
        ]
        staged = "discarded: staged ledgers without a commit"
        if self.may_lack_commits:
            staged = "not restored: staged ledgers that Spark may have committed"
            lines.append("may be missing: Spark's commits and offloads, if older than a day or skipped by --force")
        for ids, what in (
            (self.left_over, "not restored: plain ledgers, or segments of Java or of releases up to 0.4.0"),
            (self.unpublished, staged),
            (self.skipped_bookies, "not examined: bookies"),
        ):
            if ids:
                more = f" and {len(ids) - SHOWN_IDS:,} more" if len(ids) > SHOWN_IDS else ""
                lines.append(f"{what}: {', '.join(map(str, ids[:SHOWN_IDS]))}{more}")
        if self.may_lack_decisions:
            lines.append(
                "may be missing: deletions, truncations, and changes of settings, ACLs and users, if made by Java or a "
                "release up to 0.5.0, older than a day, or stored only on lost bookies; repeat those"
            )
        lines.append(
            "not restored: subscribers' progress since the backup, and new streams without records or settings"
        )
        if self.site is not None:
            lines += DRILL_STEPS if self.site.is_drill else SITE_STEPS
        return "\n".join(lines)


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


def _describe(title: str, streams: list[RestoredStream]) -> list[str]:
    records, segments = sum(each.records for each in streams), sum(each.segments for each in streams)
    origin = ", newer than the backup" if all(each.new for each in streams) else ""
    lines = [f"{title}{origin}: restored {_counted(records, 'record')} in {_counted(segments, 'segment')}"]
    return lines + [line for each in streams for line in _describe_flaws(each)]


def _describe_flaws(stream: RestoredStream) -> list[str]:
    lines = [f"  {stream.name}: offsets {first} to {last} were deleted or are lost" for first, last in stream.gaps]
    if stream.former_name:
        lines.append(f"  {stream.name}: its former name is {stream.former_name}")
    if stream.problem:
        lines.append(f"  {stream.name}: not rolled forward: {stream.problem}")
    return lines


def _describe_site(site: SiteReport) -> list[str]:
    lines = [f"recovered all that was acknowledged before {date_text(site.cut_ms)}"]
    if site.incomplete_ledgers:
        ledgers = ", ".join(map(str, site.incomplete_ledgers))
        lines.append(f"check: these ledgers may lack earlier entries, or be missing: {ledgers}")
    for each in site.ends:
        kind = "partition" if each.topic else "stream"
        lines.append(f"{kind} {each.name} in {each.namespace} continues at offset {each.offset}")
    return lines


REPORT_FORMAT = RecordFormat(
    RollForwardReport,
    "report of rolling forward",
    Style.COMPACT,
    optional=["repeated", "doubts", "uncertain", "may_lack_decisions", "namespaces", "site"],
)
