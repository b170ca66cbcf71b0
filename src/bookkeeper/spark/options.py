"""Validates the options that all reads share, and those that select ledgers. `option_table` lists them."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from ..errors import ConfigurationError, UnauthorizedError
from ..security.secret_files import read_secret
from ..types import MAX_LEDGER_ID
from .errors import OptionError
from .option_table import CLIENT, METADATA, Operation, OptionValues, suggestion
from .profiles import locate, uri_of
from .where import EVERYWHERE, Where

if TYPE_CHECKING:
    from ..config import ClientConfiguration

COLUMNS = ("ledger_id", "entry_id", "payload", "length", "last_confirmed", "bookies", "bad_copies", "digest_ok")
DEFAULT_COLUMNS = ("ledger_id", "entry_id", "payload", "length", "last_confirmed")

LARGEST_BATCH = 64 << 20


@dataclass(frozen=True)
class Selection:
    """A set of ledgers, selected by ids, ranges of ids and custom metadata."""

    everything: bool = False
    ids: tuple[int, ...] = ()
    """Individual ids, each of which must exist."""
    ranges: tuple[tuple[int, int], ...] = ()
    """Inclusive ranges of ids, which may have gaps."""
    custom: tuple[tuple[str, str], ...] = ()
    """Keys (compared without regard to case) and values that a ledger's custom metadata must have."""

    @property
    def empty(self) -> bool:
        return not (self.everything or self.ids or self.ranges or self.custom)

    def names(self, ledger_id: int) -> bool:
        """Return whether a ledger id is in this set, ignoring the filter on custom metadata."""
        named = ledger_id in self.ids or any(first <= ledger_id <= last for first, last in self.ranges)
        return self.everything or named

    def __str__(self) -> str:
        named = [str(one) for one in self.ids] + [
            f"{first}-{last if last < MAX_LEDGER_ID else ''}" for first, last in self.ranges
        ]
        text = ",".join(named) if named else "all"
        wanted = " and ".join(f"{key}={value}" for key, value in self.custom)
        return f"{text} with {wanted}" if wanted else text

    @classmethod
    def parse(cls, text: str) -> Selection:
        """Parse `all`, or a list of ids and ranges such as `5,10-20,100-`. Raises `OptionError`."""
        if text.strip().lower() in ("all", "*"):
            return cls(everything=True)
        ids: list[int] = []
        ranges: list[tuple[int, int]] = []
        for part in text.split(","):
            match = re.fullmatch(r"\s*(\d+)\s*(?:(-)\s*(\d*))?\s*", part)
            if match is None:
                raise OptionError(f"ledgers={text!r}: {part.strip()!r} is neither an id, nor a range such as 10-20")
            first = int(match[1])
            if match[2] is None:
                ids.append(first)
                continue
            last = int(match[3]) if match[3] else MAX_LEDGER_ID
            if last < first:
                raise OptionError(f"ledgers={text!r}: the range {part.strip()} is empty")
            ranges.append((first, last))
        return cls(ids=tuple(dict.fromkeys(ids)), ranges=tuple(ranges))


ALL_LEDGERS = Selection(everything=True)


@dataclass(frozen=True)
class ReadOptions:
    """The validated options for reading ledgers. Sizes are in bytes and times in seconds. `repr` omits secrets."""

    uri: str
    selection: Selection
    entries_from: int
    entries_to: int | None
    password: bytes = field(repr=False)
    password_file: str | None = field(repr=False)
    """A file with the ledger password. Each process reads it when needed, so that the secret is in no plan or task."""
    passwords: tuple[tuple[Selection, bytes], ...] = field(repr=False)
    """Passwords for specific ledgers. The first match wins, and `password` covers the rest."""
    as_admin: bool
    """Whether to take each ledger's password from its metadata, as administrative tools do."""
    open_ledgers: str
    verify_all: bool
    fail_on_data_loss: bool
    target_partition_bytes: int
    min_partitions: int | None
    """None leaves the choice to the planner."""
    max_partition_records: int | None
    max_batch_bytes: int
    max_batch_rows: int
    read_concurrency: int
    max_bytes_per_second: int
    """The read limit of a task, or -1 for none."""
    metadata_timeout: float
    client: tuple[tuple[str, str], ...] = field(repr=False)
    """The client settings from the `bk.*` options."""
    columns: tuple[str, ...] = DEFAULT_COLUMNS
    columns_given: bool = False
    where: Where = EVERYWHERE

    @classmethod
    def parse(cls, options: Mapping[str, str], operation: Operation = Operation.LEDGER_BATCH) -> ReadOptions:
        """Validate the options of a read of ledgers. Raises `OptionError`."""
        given = OptionValues(options)
        given.validate(operation)
        parsed = cls.common(given, Selection())
        if parsed.selection.empty:
            raise OptionError(
                "no ledgers are named: give ledgers=5,10-20 (or all), ledgersFrom and ledgersTo, or "
                "ledgerMetadata.<key>"
            )
        if parsed.entries_to is not None and parsed.entries_to < parsed.entries_from:
            raise OptionError("entriesTo is less than entriesFrom: nothing would be read")
        if "columns" in given:
            parsed = parsed.with_columns(listed_columns(given, COLUMNS))
        if "digest_ok" in parsed.columns and not parsed.verify_all:
            raise OptionError("the column digest_ok needs verify=all")
        return replace(parsed, where=Where.parse(given["where"])) if "where" in given else parsed

    @classmethod
    def common(cls, given: OptionValues, default: Selection = ALL_LEDGERS, *, namespace: bool = False) -> ReadOptions:
        """Parse the read options except `columns` and `where`, which depend on what is read. Raises `OptionError`."""
        if not (uri := uri_of(given, namespace=namespace)):
            raise OptionError(
                "the option uri is missing: set it to the metadata service URI, such as "
                "zk+hierarchical://host:2181/ledgers or sqlite:///path/meta.db"
            )
        if given["maxBatchBytes"] > LARGEST_BATCH:
            raise OptionError(f"maxBatchBytes must be at most {LARGEST_BATCH >> 20} MiB")
        client = client_settings(given)
        if "readTimeout" in given and "readEntryTimeoutSec" in client:
            raise OptionError("readTimeout and bk.readEntryTimeoutSec are the same setting: set only one")
        selection = _selection(given)
        passwords, as_admin = _passwords(given)
        per_task = "targetPartitionBytes" in given or "maxBytesPerSecond" in given  # more tasks would defeat them
        parsed = cls(
            uri=uri,
            selection=default if selection.empty else selection,
            entries_from=given["entriesFrom"],
            entries_to=given["entriesTo"],
            password=given["password"].encode(),
            password_file=given["passwordFile"],
            passwords=passwords,
            as_admin=as_admin,
            open_ledgers=given["openLedgers"],
            verify_all=given["verify"] == "all",
            fail_on_data_loss=given["failOnDataLoss"],
            target_partition_bytes=given["targetPartitionBytes"],
            min_partitions=given["minPartitions"] or (1 if per_task else None),
            max_partition_records=given["maxRecordsPerPartition"],
            max_batch_bytes=given["maxBatchBytes"],
            max_batch_rows=given["maxBatchRows"],
            read_concurrency=given["readConcurrency"],
            max_bytes_per_second=given["maxBytesPerSecond"] or -1,
            metadata_timeout=given["metadataTimeout"],
            client=tuple(sorted({"readEntryTimeoutSec": str(given["readTimeout"]), **client}.items())),
        )
        if client or "readTimeout" in given:
            parsed.configuration()
        return parsed

    def with_columns(self, columns: tuple[str, ...]) -> ReadOptions:
        """Return a copy that reads these columns."""
        return replace(self, columns=columns, columns_given=True)

    def without_recovery(self) -> ReadOptions:
        """Return a copy for dry runs, which reads open ledgers up to their LAC instead of recovering them."""
        return replace(self, open_ledgers="lac") if self.open_ledgers == "recover" else self

    def password_for(self, stored: bytes | None, ledger_id: int) -> bytes:
        """Return the password for a ledger. Raises `UnauthorizedError` if it differs from the one in its metadata."""
        if self.as_admin and stored is not None:
            return stored
        given = next((password for some, password in self.passwords if some.names(ledger_id)), None)
        if given is None:
            given = self.password if self.password_file is None else read_secret(self.password_file).encode()
        if stored is not None and stored != given:  # old metadata has none; the digest check then applies
            raise UnauthorizedError("the password is wrong", ledger_id=ledger_id)
        return given

    def configuration(self) -> ClientConfiguration:
        """Build the client's configuration, with sticky reads so that bookies can read ahead. Raises `OptionError`."""
        return client_configuration({"stickyReadSEnabled": "true", **dict(self.client)})


def client_configuration(settings: Mapping[str, str]) -> ClientConfiguration:
    """Build a client configuration from `bk.*` settings. Raises `OptionError`."""
    from ..config import ClientConfiguration  # slow, and many of Spark's processes only parse options
    from ..security.profiles import load_profile

    try:
        if profile := settings.get("profileFile"):
            path = locate(profile)
            return load_profile(ClientConfiguration, path, **{**settings, "profileFile": path})
        return ClientConfiguration.from_mapping(dict(settings), source="bk.*")
    except ConfigurationError as error:
        raise OptionError(str(error)) from error


def client_settings(given: OptionValues) -> dict[str, str]:
    """Return the `bk.*` options under the exact names of their settings. Raises `OptionError` for an unknown one."""
    profile = {"profileFile": locate(given["profile"])} if "profile" in given else {}
    if not (options := given.prefixed(CLIENT) | profile):
        return {}
    from ..config import ClientConfiguration

    settings = {each.lower(): each for each in ClientConfiguration.model_fields}
    for key in options:
        if key.lower() not in settings:
            raise OptionError(f"bk.{key}: the client has no such setting{suggestion(key, settings.values())}")
    return {settings[key.lower()]: value for key, value in options.items()}


def _passwords(given: OptionValues) -> tuple[tuple[tuple[Selection, bytes], ...], bool]:
    """Parse the `passwords` option. Return its (ledger selection, password) pairs, and whether it says to take
    passwords from ledger metadata instead. Error messages never include a password."""
    if "password" in given and "passwordFile" in given:
        raise OptionError("set either password or passwordFile")
    text = given["passwords"].strip()
    if text.lower() == "metadata" and "password" in given:
        raise OptionError("passwords=metadata takes the passwords from the ledgers' metadata: password is not needed")
    if text.lower() in ("given", "metadata"):
        return (), text.lower() == "metadata"
    if not text.startswith("{"):
        raise OptionError("passwords must be one of given, metadata, or a JSON object; for a single one, use password")
    try:
        found = json.loads(text)
    except ValueError as error:
        raise OptionError(f"passwords is not valid JSON: {error}") from None
    if not all(isinstance(each, str) for each in found.values()):
        raise OptionError('passwords: each value must be a string, as in {"5,10-20": "secret", "30-": "other"}')
    return tuple((Selection.parse(ledgers), each.encode()) for ledgers, each in found.items()), False


def _selection(given: OptionValues) -> Selection:
    if "path" in given and "ledgers" in given:
        raise OptionError("ledgers are named twice: by the option ledgers, and by the argument of load()")
    named = given["path" if "path" in given else "ledgers"]
    first, last = given["ledgersFrom"], given["ledgersTo"]
    if named is not None:
        if first is not None or last is not None:
            raise OptionError("ledgers contradicts ledgersFrom and ledgersTo: give either a list or a range")
        selection = Selection.parse(named)
    elif first is not None or last is not None:
        if first is not None and last is not None and last < first:
            raise OptionError("ledgersTo is less than ledgersFrom: nothing would be read")
        selection = Selection(ranges=((first or 0, MAX_LEDGER_ID if last is None else last),))
    else:
        selection = Selection()
    return replace(selection, custom=tuple(sorted(given.prefixed(METADATA).items())))


def listed_columns(given: OptionValues, known: Sequence[str]) -> tuple[str, ...]:
    """Return the value of the `columns` option. Raises `OptionError` unless it lists distinct, known columns."""
    if not given["columns"]:
        raise OptionError("columns names no column")
    return check_columns(given["columns"], known)


def check_columns(names: Sequence[str], known: Sequence[str] = COLUMNS) -> tuple[str, ...]:
    """Return the column names as a tuple. Raises `OptionError` for an unknown or repeated one."""
    for name in names:
        if name not in known:
            raise OptionError(f"there is no column {name!r}; the columns are {', '.join(known)}")
        if names.count(name) > 1:
            raise OptionError(f"the column {name} is named twice; if `*` already includes it, remove it from columns")
    return tuple(names)
