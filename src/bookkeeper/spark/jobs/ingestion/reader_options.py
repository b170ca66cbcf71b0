"""The reader options of ingest. They have the names and meanings of Spark's, except for those in `OWN`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from difflib import get_close_matches

from ...errors import OptionError
from ...values import choice, flag, number, seconds, size
from .text import is_encoding

OWN_LISTING = ("skipCopies", "fileIdentity", "changedFiles", "settleTime", "checkColumns")
LISTING = (
    "maxFilesPerTrigger", "maxBytesPerTrigger", "maxFileAge", "latestFirst", "fileNameOnly", "recursiveFileLookup",
    "pathGlobFilter", "cleanSource", "sourceArchiveDir", "basePath", *OWN_LISTING,
)  # fmt: skip
TIME_FORMATS = {"date": "dateFormat", "timestamp": "timestampFormat", "timestamp_ntz": "timestampNTZFormat"}
_TEXT = ("encoding", "charset", "lineSep")
PARSING = {
    "text": (*_TEXT, "wholetext"),
    "json": (*_TEXT, *TIME_FORMATS.values(), "mode", "multiLine", "allowNonNumericNumbers"),
    "csv": (
        *_TEXT, *TIME_FORMATS.values(), "mode", "multiLine", "header", "sep", "delimiter", "quote", "escape",
        "comment", "nullValue", "inferSchema", "enforceSchema", "skipRows", "ignoreLeadingWhiteSpace",
        "ignoreTrailingWhiteSpace", "allowShortRows",
    ),
    "parquet": ("mergeSchema",),
    "orc": ("mergeSchema",),
}  # fmt: skip
"""The options that ingest implements."""
OWN = ("skipRows", "allowShortRows", *OWN_LISTING)
_NAMES = {name.lower(): name for names in (LISTING, *PARSING.values()) for name in names}


@dataclass(frozen=True)
class ReaderOptions:
    """A format and its options, by lower-case name."""

    format: str
    given: Mapping[str, str]

    @classmethod
    def parse(cls, format: str, options: Mapping[str, object]) -> ReaderOptions:
        """Raises `OptionError`."""
        given = {key.lower(): str(value) for key, value in options.items()}
        parsed = cls(format, given)
        for key in given.keys() - _NAMES.keys():
            if close := get_close_matches(key, _NAMES, 1, cutoff=0.82):
                raise OptionError(f"unknown reader option {key}: did you mean {_NAMES[close[0]]}?")
        if parsed.encoding is not None and not is_encoding(parsed.encoding):
            raise OptionError(f"unknown encoding {parsed.encoding!r}: use a name such as utf-8 or windows-1252")
        if choice(given, "cleanSource", ("off", "delete", "archive")) == "archive" and "sourcearchivedir" not in given:
            raise OptionError("cleanSource=archive needs sourceArchiveDir")
        _ = parsed.settle_time(0), parsed.file_identity, parsed.changed_files
        return parsed

    def get(self, name: str) -> str | None:
        return self.given.get(name.lower())

    def flag(self, name: str, default: bool = False) -> bool:
        return flag(self.given, name, default)

    @property
    def encoding(self) -> str | None:
        return self.get("encoding") or self.get("charset")

    @property
    def delimiter(self) -> str | None:
        value = self.get("sep") or self.get("delimiter")
        return "\t" if value == r"\t" else value

    @property
    def line_separator(self) -> bytes | None:
        return (self.get("lineSep") or "").encode() or None

    @property
    def skip_rows(self) -> int | None:
        count: int | None = number(self.given, "skipRows", None, least=0)
        return count

    @property
    def file_identity(self) -> str:
        return choice(self.given, "fileIdentity", ("auto", "path", "content"))

    @property
    def changed_files(self) -> str:
        return choice(self.given, "changedFiles", ("auto", "store", "skip"))

    @property
    def batch_limits(self) -> tuple[int, int]:
        """Files and bytes."""
        return number(self.given, "maxFilesPerTrigger", 1000, least=1), size(self.given, "maxBytesPerTrigger", 16 << 30)

    @property
    def max_age(self) -> float:
        """In seconds."""
        if match := re.fullmatch(r"(\d+)([dhm]?)", self.get("maxFileAge") or ""):
            return int(match[1]) * {"d": 86400, "h": 3600, "m": 60, "": 0.001}[match[2]]
        return seconds(self.given, "maxFileAge", float("inf"))

    def settle_time(self, default: float) -> float:
        """The seconds for which a file must be unchanged before its unterminated last line counts."""
        return 0 if self.get("settleTime") == "0" else seconds(self.given, "settleTime", default)

    def ignored(self) -> list[str]:
        """Return the given options that belong to another format."""
        return [key for key in self.given if key in _NAMES and _NAMES[key] not in (*LISTING, *PARSING[self.format])]

    def spark_only(self) -> list[str]:
        """Return the given options that only Spark's own reader implements, at least with the given value."""
        values = {"mode": "failfast", "mergeschema": "true"}
        if self.format == "csv":
            quote = re.escape(self.get("quote") or '"')
            values |= {"sep": r".|\\t", "delimiter": r".|\\t", "quote": ".?", "escape": rf"\\|{quote}"}
            values |= {"multiline": "true", "enforceschema": "false", "linesep": r"\r\n|\n|\r"}
            if any(map(self.get, TIME_FORMATS.values())):
                values["inferschema"] = "false"
        return [
            key
            for key, value in self.given.items()
            if key not in _NAMES
            or (key in values.keys() - self.ignored() and not re.fullmatch(values[key], value, re.IGNORECASE))
        ]
