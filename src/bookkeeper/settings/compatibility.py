"""Detects settings that Java or an earlier release parses differently.

A difference in a directory matters most: a bookie that parses the path differently would start empty beside its data.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from ..bookie.file_names import CURRENT, VERSION_FILE
from ..config import ServerConfiguration, is_secret
from ..errors import ConfigurationError
from ..properties import DIRECTORY_KEYS, LIST_KEYS, Definition, escape
from .security import BROKER_PREFIX
from .sources import SettingsSources

_PATH_KEYS = (*DIRECTORY_KEYS, "journalDirectory")
_MISREAD_START = re.compile(rb"\xff\xfe|\xfe\xff|\xef\xbb\xbf[^#!\r\n]")


def has_cookie(root: str) -> bool:
    """Return whether a directory, or its `instance-1` subdirectory (see `--instances`), holds a bookie's cookie."""
    return any(os.path.exists(Path(root, part, CURRENT, VERSION_FILE)) for part in ("", "instance-1"))


def check_data_is_not_elsewhere(
    sources: SettingsSources, config: ServerConfiguration, options: Mapping[str, object]
) -> None:
    """Keep a bookie from starting empty because Java or an earlier release parsed its directory settings as other
    paths. Raises `ConfigurationError` if its data is at those paths instead."""
    earlier = _earlier_reading(sources.text)
    for key in DIRECTORY_KEYS:
        roots = getattr(config, key) or []
        if options.get(key) is not None or (f"BK_{key}" in os.environ and "${" not in os.environ[f"BK_{key}"]):
            continue
        if all(map(has_cookie, roots)):
            continue
        readings = {
            "earlier releases of this package": getattr(earlier, key, None),
            "Java, which reads the file as Latin-1": [os.fsencode(root).decode("latin-1") for root in roots],
        }
        for reader, other in readings.items():
            if other and other != roots and all(map(has_cookie, other)):
                raise ConfigurationError(
                    f"{key} means {','.join(roots)}, but there is bookie data in {','.join(other)}, which is what it "
                    f"means to {reader}. To keep that data, replace the setting with the single line "
                    f"{key}={_literal(other)}. If it belongs to another bookie, set BK_{key} for the first start"
                )


def _literal(roots: list[str]) -> str:
    return escape(",".join(roots)).replace("${", "${dollar:-$}{")


def _earlier_reading(text: str) -> ServerConfiguration | None:
    """Parse directory settings as releases up to 0.1 did, to detect changed paths. Return None on a syntax error."""
    values: dict[str, str] = {}
    pending = ""
    for raw in text.removeprefix("\ufeff").splitlines():
        line, pending = pending + raw.strip(), ""
        if not line or line[0] in "#!":
            continue
        if line.endswith("\\"):
            pending = line[:-1]
            continue
        key, separator, value = line.partition("=" if "=" in line else ":")
        if not separator:
            return None
        values.setdefault(key.strip(), value.strip())
    return ServerConfiguration.from_mapping({k: os.environ.get(f"BK_{k}", values.get(k, "")) for k in _PATH_KEYS})


def differences_from_java(sources: SettingsSources) -> Iterator[str]:
    """Yield a warning for each line of the settings files that a Java bookie would parse differently."""
    properties = sources.properties
    for path in filter(None, (sources.path, *properties.included)):
        if path.is_file() and _MISREAD_START.match(path.read_bytes()):
            yield f"{path}: Java does not understand the byte order mark; save the file as UTF-8 without one"
    for key in dict.fromkeys((*ServerConfiguration.known_keys(), "journalDirectory")):
        for definition in properties.effective(key):
            if definition.written is None or key == "zkAuth":
                continue
            place = f"{definition.origin}: {key}"
            if not definition.written.isascii():
                spelling = "in ASCII" if is_secret(key) else f"as {key}={escape(definition.text)}"
                yield f"{place}: Java reads files as Latin-1; write it {spelling}"
            elif key in ("metadataServiceUri", "journalDirectory", "bookieId") and "," in definition.text:
                yield f"{place}: Java ignores everything after the first comma; separate servers with semicolons"
            elif key in DIRECTORY_KEYS and "," in definition.text and "" in map(str.strip, definition.text.split(",")):
                yield f"{place}: Java takes the empty item for a directory; remove the extra comma"


def _repetition(key: str, definitions: list[Definition]) -> Iterator[str]:
    if key not in LIST_KEYS and len({definition.text for definition in definitions}) > 1:
        yield f"{definitions[-1].origin}: {key} is repeated; the first value counts ({definitions[0].origin})"


def likely_mistakes(sources: SettingsSources) -> Iterator[str]:
    """Yield a warning for each setting that is valid but probably unintended."""
    properties, values = sources.properties, sources.values
    for key in (key for key in values if key.startswith(BROKER_PREFIX)):
        yield from _repetition(key, properties.definitions[key])
    for key in dict.fromkeys((*ServerConfiguration.known_keys(), "journalDirectory")):
        yield from _repetition(key, properties.definitions.get(key, []))
        value = values.get(key, "")
        if not is_secret(key) and (value.startswith(("'", '"')) or " #" in value or "\t#" in value):
            yield f"{properties.origin(key)}: {key}: quotes and trailing comments are part of the value {value!r}"
        if os.environ.get(key, value) != value and not key.islower():
            yield f"the environment variable {key} is ignored; name it BK_{key} or PULSAR_PREFIX_{key}"
    if components := values.get("extraServerComponents"):
        yield f"extraServerComponents={components} is not supported and is not started; run it on Java bookies"
