"""Settings files in the dialect that Apache BookKeeper reads (docs/reference/configuration.md).

That is the dialect of Commons Configuration. It differs from `java.util.Properties`, which Python's libraries
implement, in escapes, continued lines and repeated keys, and it adds includes and variables.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from stat import S_ISDIR

from .errors import ConfigurationError
from .tls_files import PROFILE_HEADER

MAX_BYTES = 1 << 20
MAX_INCLUDES = 64
MAX_SUBSTITUTIONS = 100
MAX_SUBSTITUTED_BYTES = 4 << 20
"""For all keys together."""

DIRECTORY_KEYS = ("journalDirectories", "ledgerDirectories", "indexDirectories")
LIST_KEYS = frozenset(
    {*DIRECTORY_KEYS, "zkServers", "permittedStartupUsers", "authorizedRoles", "extraServerComponents"}
)
"""Repeated definitions of these keys add up. For any other key the first definition counts."""

_BLANKS = "".join(map(chr, range(33)))
_NEWLINE = re.compile(r"\r\n|\r|\n")
_BINARY = re.compile(r"[\x00-\x08\x0e-\x19]")
_ASSIGNMENT = re.compile(r"(?P<key>(?:\\.|[^\s\\=:])*)\s*[=:]?\s*(?P<value>.*)", re.ASCII)
_PEM_LINE = re.compile(r"[A-Za-z0-9+/]*=*|-----END .*")
_ESCAPE = re.compile(r"\\(u.{0,4}|.)")
_ESCAPED = {"t": "\t", "n": "\n", "r": "\r", "f": "\f", "b": "\b"} | {char: char for char in "\\:=#!'\""}
_VARIABLE = re.compile(r"\$\{([^}]*)\}")
_AMBIGUOUS = re.compile(r"\\,|\\\\|\$\$\{")
_SYSTEM_PROPERTY = re.compile(r"""(?:^|[\s"'])-D([^\s=]+)=["']?([^\s"']*)""")


@dataclass(frozen=True)
class Definition:
    """One assignment of a key, before variables are expanded."""

    text: str
    origin: str
    """A file and line, a variable, or the command line."""
    written: str | None = None
    """The value as a file has it, with its escapes."""


def read_text(path: Path) -> str:
    """Read a file as UTF-8, else as Latin-1, which Java's settings files use."""
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise ConfigurationError(f"cannot read {path}: {error.strerror}") from None
    if len(data) > MAX_BYTES:
        raise ConfigurationError(f"cannot read {path}: a settings file is limited to 1 MiB; check the path")
    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError:
        text = data.decode("latin-1")
    if _BINARY.search(text):
        raise ConfigurationError(f"cannot read {path}: it is not a text file; check the path, or save it as UTF-8")
    return text


def escape(value: str) -> str:
    """Spell a value in ASCII, so that both implementations read it unchanged."""

    def code_units(found: re.Match[str]) -> str:
        return "".join(f"\\u{unit}" for unit in found[0].encode("utf-16-be", "surrogatepass").hex(" ", 2).split())

    return re.sub(r"[^ -~]", code_units, value.replace("\\", "\\\\"))


class Properties:
    """The definitions from a file, its includes and any overrides. Methods raise `ConfigurationError`."""

    def __init__(self, environ: Mapping[str, str] | None = None) -> None:
        self.definitions: dict[str, list[Definition]] = {}
        self.included: list[Path] = []
        self.referenced: set[str] = set()
        """Keys that were used as variables."""
        self._environ = environ or {}
        self._substituted: Counter[tuple[str, str]] = Counter()  # characters, by key and origin
        self._substituted_total = 0

    def parse(self, text: str, path: Path | None = None) -> Properties:
        """Add the definitions in `text`. Includes are followed only if the file's `path` is known."""
        if path and PROFILE_HEADER in text:
            if not 2 <= text.count("-----END CERTIFICATE-----") == text.count("-----BEGIN ") - 1:
                raise ConfigurationError(f"the profile {path} is incomplete: copy it again, or create a new one")
            self.definitions.setdefault("profileFile", []).append(Definition(str(path.absolute()), str(path)))
        in_pem = False  # the lines of a private key must not be logged as unknown settings
        for origin, line in _logical_lines(text, f"{path}, " if path else ""):
            if in_pem := line.startswith("-----BEGIN ") or (in_pem and bool(_PEM_LINE.fullmatch(line))):
                in_pem = not line.startswith("-----END ")
                continue
            found = _ASSIGNMENT.fullmatch(line)
            assert found is not None
            key, written = _unescape(found["key"], origin), found["value"]
            if not key:
                raise ConfigurationError(f"{origin}: the key is missing; write key=value")
            # zkAuth is not a Java key, and backslashes in existing passwords must keep their meaning.
            value = written if key == "zkAuth" else _unescape(written, origin).strip(_BLANKS)
            definition = Definition(value, origin, written)
            if path and key.lower() in ("include", "includeoptional"):
                self._include(definition, path.parent, optional=key.lower() != "include")
            else:
                self.definitions.setdefault(key, []).append(definition)
        return self

    def _include(self, definition: Definition, directory: Path, *, optional: bool) -> None:
        name = self._expand("include", definition, [], strict=not optional)
        if "\0" in name:
            raise ConfigurationError(f"{definition.origin}: a file name cannot contain \\u0000")
        path = directory / re.sub("^file:(//)?", "", name)
        if _is_file(path) is False and _is_file(Path(name)):  # the working directory may be inaccessible
            path = Path(name)
        if optional and _is_file(path) is False:
            return
        if len(self.included) == MAX_INCLUDES:
            raise ConfigurationError(f"{definition.origin}: more than {MAX_INCLUDES} includes; check for a cycle")
        self.included.append(path)
        try:
            text = read_text(path)
        except ConfigurationError as error:
            raise ConfigurationError(f"{definition.origin}: {error}") from None
        self.parse(text, path)

    def overridden(self, overrides: Mapping[str, Definition]) -> Properties:
        """A copy in which `overrides` replace the definitions of their keys."""
        copy = Properties(self._environ)
        copy.definitions = self.definitions | {key: [definition] for key, definition in overrides.items()}
        copy.included, copy.referenced = self.included, set(self.referenced)
        return copy

    def effective(self, key: str) -> list[Definition]:
        """The definitions that make up the value of a key."""
        definitions = self.definitions.get(key, [])
        return definitions if key in LIST_KEYS else definitions[:1]

    def origin(self, key: str) -> str:
        return "; ".join(definition.origin for definition in self.effective(key))

    def value(self, key: str, *, strict: bool = False) -> str:
        """The value, with variables expanded. Unless `strict`, one that cannot be expanded stays as written."""
        values = [self._expand(key, definition, [], strict=strict) for definition in self.effective(key)]
        return ",".join(filter(None, values))

    def values(self) -> dict[str, str]:
        return {key: self.value(key) for key in self.definitions}

    def _expand(self, key: str, definition: Definition, substituted: list[str], *, strict: bool) -> str:
        def refuse(cause: str) -> ConfigurationError:
            return ConfigurationError(f"{definition.origin}: {key}: {cause}")

        def substitute(found: re.Match[str]) -> str:
            name, has_default, default = found[1].partition(":-")
            if not substituted:  # this definition is expanded again
                self._substituted_total -= self._substituted.pop((key, definition.origin), 0)
            substituted.append(name)
            if len(substituted) > MAX_SUBSTITUTIONS:
                raise refuse(f"more than {MAX_SUBSTITUTIONS} substitutions; check whether variables form a cycle")
            text = self._look_up(name, whole_list=key in LIST_KEYS and found[0] in items)
            if text is None and not has_default:
                if strict:
                    raise refuse(f"{found[0]} is not defined; use a key, env:NAME or sys:NAME that is set")
                return found[0]
            if strict and key in DIRECTORY_KEYS and name not in self.definitions and "," in (text or ""):
                raise refuse(f"Java reads {found[0]} as one directory with a comma in its name; set BK_{key} instead")
            inner = Definition(default if text is None else text, definition.origin)
            self._substituted[key, definition.origin] += len(inner.text)
            self._substituted_total += len(inner.text)
            if self._substituted_total > MAX_SUBSTITUTED_BYTES:
                raise refuse(f"variables expand to more than {MAX_SUBSTITUTED_BYTES >> 20} MiB; shorten their values")
            return self._expand(key, inner, substituted, strict=strict)

        if key in ("metadataServiceUri", "zkServers"):  # the commas between servers may be escaped or padded
            definition = Definition(re.sub(r"\s*\\*,\s*", ",", definition.text), definition.origin)
        if strict and definition.written and (ambiguous := _AMBIGUOUS.search(definition.text)):
            raise refuse(f"Java does not read {ambiguous[0]} reliably; choose a value without it")
        items = [item.strip() for item in definition.text.split(",")]
        return _VARIABLE.sub(substitute, definition.text)

    def _look_up(self, name: str, *, whole_list: bool) -> str | None:
        if name.startswith("env:"):
            return self._environ.get(name[4:])
        if name.startswith("sys:"):
            return _system_properties(self._environ).get(name[4:])
        if name not in self.definitions:
            return None
        self.referenced.add(name)
        text = ",".join(definition.text for definition in self.definitions[name])
        return text if whole_list else text.partition(",")[0].strip()


def _is_file(path: Path) -> bool | None:
    """None if the path is inaccessible. Such an include must not be skipped: it may hold security settings."""
    try:
        return not S_ISDIR(path.stat().st_mode)
    except OSError as error:
        return False if isinstance(error, FileNotFoundError | NotADirectoryError) else None


def _system_properties(environ: Mapping[str, str]) -> dict[str, str]:
    """The properties that Java's start scripts would give the JVM."""
    options = " ".join(environ.get(name, "") for name in ("PULSAR_EXTRA_OPTS", "BOOKIE_EXTRA_OPTS"))
    known = {"user.dir": str(Path.cwd()), "java.io.tmpdir": "/tmp", "file.separator": "/"}
    known |= {key: environ[name] for key, name in (("user.home", "HOME"), ("user.name", "USER")) if name in environ}
    return known | dict(_SYSTEM_PROPERTY.findall(options))


def _logical_lines(text: str, prefix: str) -> Iterator[tuple[str, str]]:
    """Join continued lines. Comments and blank lines are skipped even between them."""
    parts: list[str] = []
    origin = ""
    for number, raw in enumerate(_NEWLINE.split(text.removeprefix("\ufeff")), 1):
        line = raw.strip(_BLANKS)
        if not line or line[0] in "#!":
            continue
        if not parts:
            origin = f"{prefix}line {number}"
        if (len(line) - len(line.rstrip("\\"))) % 2:
            parts.append(line[:-1])
        else:
            yield origin, "".join(parts) + line
            parts = []
    if parts:
        raise ConfigurationError(f"{origin}: the file ends in a continued line; remove the last backslash")


def _unescape(text: str, origin: str) -> str:
    def replace(found: re.Match[str]) -> str:
        if not found[1].startswith("u"):
            return _ESCAPED.get(found[1], found[0])
        if not re.fullmatch("u[0-9a-fA-F]{4}", found[1]):
            raise ConfigurationError(f"{origin}: \\u needs four hexadecimal digits; write \\\\ for a backslash")
        return chr(int(found[1][1:], 16))

    return _ESCAPE.sub(replace, text).encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
