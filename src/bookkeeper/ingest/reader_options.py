"""The reader options of ingest. Those that Spark also has keep Spark's names and meanings."""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches
from math import inf

from ..spark.errors import OptionError
from ..spark.values import choice, flag, number, seconds, size
from ..streams.formats.text import is_encoding

LISTING = (
    "maxFilesPerTrigger", "maxBytesPerTrigger", "maxFileAge", "latestFirst", "fileNameOnly", "recursiveFileLookup",
    "pathGlobFilter", "cleanSource", "sourceArchiveDir", "basePath", "skipCopies", "fileIdentity", "changedFiles",
    "settleTime", "checkColumns", "fileKind", "allowSparkReader",
)  # fmt: skip
AUTO, LOGS, DELIVERIES, CUMULATIVE = FILE_KINDS = ("auto", "logs", "deliveries", "cumulative")
TIME_FORMATS = {"date": "dateFormat", "timestamp": "timestampFormat", "timestamp_ntz": "timestampNTZFormat"}
_TEXT = ("encoding", "charset", "lineSep")
PARSING = {
    "text": (*_TEXT, "wholetext"),
    "json": (*_TEXT, *TIME_FORMATS.values(), "mode", "multiLine", "allowNonNumericNumbers"),
    "csv": (
        *_TEXT, *TIME_FORMATS.values(), "mode", "multiLine", "header", "sep", "delimiter", "quote", "escape",
        "comment", "nullValue", "inferSchema", "enforceSchema", "skipRows", "ignoreLeadingWhiteSpace",
        "ignoreTrailingWhiteSpace", "allowShortRows", "decimalSeparator", "unitsRow", "totalsRow",
    ),
    "parquet": ("mergeSchema",),
    "orc": ("mergeSchema",),
}  # fmt: skip
"""The reader options that ingest's own parsers implement, by input format."""
_NAMES = {name.lower(): name for names in (LISTING, *PARSING.values()) for name in names}


class ReaderOptions:
    """An input format and its validated options, whose names ignore case. Raises `OptionError`."""

    def __init__(self, format: str, options: Mapping[str, object]) -> None:
        given = {key.lower(): str(value) for key, value in options.items()}
        for key in given.keys() - _NAMES.keys():
            if close := get_close_matches(key, _NAMES, 1, cutoff=0.82):
                raise OptionError(f"unknown reader option {key}: did you mean {_NAMES[close[0]]}?")
        self.format, self.given = format, given
        self.row_unit = "row" if format in ("parquet", "jdbc") else "line"  # what error messages count
        self.encoding = self.get("encoding") or self.get("charset")
        if self.encoding is not None and not is_encoding(self.encoding):
            raise OptionError(f"unknown encoding {self.encoding!r}: use a name such as utf-8 or windows-1252")
        delimiter = self.get("sep") or self.get("delimiter")
        self.delimiter = "\t" if delimiter == r"\t" else delimiter
        self.line_separator = None if format == "csv" else (self.get("lineSep") or "").encode() or None
        self.skip_rows: int | None = number(given, "skipRows", None, least=0)
        self.decimal_separator = self._choice("decimalSeparator", (".", ","))
        self.units_row = self._choice("unitsRow", ("skip", "keep"))
        self.totals_row = self._choice("totalsRow", ("skip", "keep"))
        self.file_kind = self._choice("fileKind", FILE_KINDS)
        self.file_identity = choice(given, "fileIdentity", ("auto", "path", "content"))
        self.skip_copies = flag(given, "skipCopies", False) if "skipcopies" in given else None
        self.changed_files = choice(given, "changedFiles", ("auto", "store", "skip", "accept"))
        self.clean_source = choice(given, "cleanSource", ("off", "delete", "archive"))
        if self.clean_source == "archive" and "sourcearchivedir" not in given:
            raise OptionError("cleanSource=archive needs sourceArchiveDir")
        self.batch_files: int = number(given, "maxFilesPerTrigger", 1000, least=1)
        self.batch_bytes = size(given, "maxBytesPerTrigger", 16 << 30)
        self.max_age = seconds(given, "maxFileAge", inf, zero=True, integer_unit="ms")
        self.settle_time = seconds(given, "settleTime", 0, zero=True) if "settletime" in given else None
        """The seconds for which a file must be unchanged before its unterminated last line is ingested."""

    def get(self, name: str) -> str | None:
        return self.given.get(name.lower())

    def flag(self, name: str, default: bool = False) -> bool:
        return flag(self.given, name, default)

    def _choice(self, name: str, choices: tuple[str, ...]) -> str | None:
        return None if self.get(name) is None else choice(self.given, name, choices)

    def check_kind(self, kind: str) -> None:
        """Raise `OptionError` if an option or the format contradicts what `kind` says about the files."""
        if self.changed_files == "accept" and kind != CUMULATIVE:
            raise OptionError("changedFiles=accept needs fileKind=cumulative")
        conflicts = {
            "fileIdentity": kind != AUTO and self.file_identity != "auto",
            "changedFiles": kind == LOGS and self.changed_files != "auto",
            "skipCopies": kind == CUMULATIVE and self.skip_copies is not None,
            "fileNameOnly": kind in (LOGS, CUMULATIVE) and self.flag("fileNameOnly"),
            "latestFirst": kind in (LOGS, CUMULATIVE) and self.flag("latestFirst"),
            "wholetext": kind in (LOGS, CUMULATIVE) and self.flag("wholetext"),
        }
        for name in filter(conflicts.get, conflicts):
            raise OptionError(f"{name} does not apply to fileKind={kind}; remove it, or set fileKind=auto")
        if (kind, self.format) in ((LOGS, "parquet"), (LOGS, "orc"), (CUMULATIVE, "orc")):
            raise OptionError(f"fileKind={kind} cannot read a part of a {self.format} file; set fileKind=deliveries")

    def ignored(self) -> list[str]:
        """Return the names of the given options that have no effect because they belong to another input format."""
        return [key for key in self.given if key in _NAMES and _NAMES[key] not in (*LISTING, *PARSING[self.format])]

    def spark_only(self) -> list[str]:
        """Return the names of the options that need Spark's file reader, as this package's parser cannot apply them."""
        values = {"mode": "failfast", "mergeschema": "true"}
        if self.format == "csv":
            quote = re.escape(self.get("quote") or '"')
            values |= {"sep": r".|\\t", "delimiter": r".|\\t", "quote": ".?", "escape": rf"\\|{quote}"}
            values |= {"multiline": "true", "enforceschema": "false", "linesep": r"\r\n|\n|\r"}
        return [
            key
            for key, value in self.given.items()
            if key not in _NAMES
            or (key in values.keys() - self.ignored() and not re.fullmatch(values[key], value, re.IGNORECASE))
        ]
