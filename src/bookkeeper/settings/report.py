"""Runs a bookie's startup checks for `config check`. Reads local files only."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from logging.handlers import BufferingHandler

from ..bookie.file_names import VERSION_FILE, current
from ..bookie.host import engine_marker, substitutes
from ..bookie.host.directories import Directories
from ..bookie.host.identity import identify
from ..bookie.host.mounts import check_mounts
from ..bookie.host.validate import check_directories_are_named, check_user, validate, warn
from ..bookie.storage.engines import EXPLICIT_LAC_JOURNAL, EngineChoice, choose_engine, has_packed_fences, java_class
from ..bookie.storage.interleaved import is_index_lost
from ..config import IGNORED_KEYS, ClientConfiguration, ServerConfiguration, StoreSettings, is_secret
from ..errors import BookKeeperError, ConfigurationError, text_of
from ..metadata import open_driver
from ..metadata.formats.cookie import Cookie, parse_cookie, verify
from ..metadata.uri import configured_service_uri, parse_service_uri
from ..promises import WITHOUT_EFFECT, as_written
from ..runtime import Runtime
from ..security.exposure import ALLOW_UNAUTHENTICATED
from ..tls_files import implied_settings
from ..types import BookieId
from .bucket_use import NEEDS_BUCKET, needs_bucket
from .changed_defaults import changed_defaults, changed_http_defaults
from .compatibility import check_data_is_not_elsewhere, differences_from_java, has_cookie, likely_mistakes
from .descriptions import descriptions
from .security import BROKER_PREFIX
from .sources import SettingsSources
from .startup import (
    WITHOUT_DUTIES,
    check_bookie_port,
    check_clients,
    check_http,
    check_index_library,
    listen_host,
    with_defaults,
    with_dependent_defaults,
)

ALWAYS_SHOWN = ("bookiePort", "journalDirectories", "ledgerDirectories")
_CLASS_KEY = re.compile("(Storage|Resolver|Provider|ProviderFactory)Class$|^ensemblePlacementPolicy$")
_PROTECTION = re.compile("tls|sasl|auth|acl|token|^etcd", re.IGNORECASE)


@dataclass(frozen=True)
class Value:
    value: str
    source: str


@dataclass
class Report:
    settings: dict[str, Value] = field(default_factory=dict)
    bookie_id: str | None = None
    has_data: bool = False
    engine_on_disk: str | None = None
    engine: str | None = None
    java_engine: str | None = None
    ignored: list[str] = field(default_factory=list)
    """Java settings that have no effect here."""
    ignored_by_java: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    ignored_security: list[str] = field(default_factory=list)
    """Security settings without effect. They prevent the start too."""
    changed_defaults: list[str] = field(default_factory=list)
    """The defaults in effect that differ from Java's and from those of release 0.7.0."""
    warnings: list[str] = field(default_factory=list)
    java_obstacles: list[str] = field(default_factory=list)

    @property
    def is_valid(self) -> bool:
        return not (self.errors or self.ignored_security)

    @property
    def is_safe_for_java(self) -> bool:
        return self.has_data and not (self.errors or self.java_obstacles)

    @contextmanager
    def step(self) -> Iterator[None]:
        """Wrap one configuration check, adding its error and logged warnings to the report instead of raising."""
        handler, logger = BufferingHandler(capacity=1 << 20), logging.getLogger("bookkeeper")
        handler.setLevel(logging.WARNING)
        logger.addHandler(handler)
        try:
            yield
        except (BookKeeperError, OSError) as error:
            if text_of(error) not in self.errors:
                self.errors.append(text_of(error))
        finally:
            logger.removeHandler(handler)
            self.warnings += [text for record in handler.buffer if (text := record.getMessage()) not in self.warnings]


async def examine(runtime: Runtime, sources: SettingsSources, *, defaults: bool) -> Report:
    """Run a bookie's startup checks and return a report. With `defaults`, it also lists unchanged settings."""
    report = Report(warnings=list(likely_mistakes(sources)), java_obstacles=list(differences_from_java(sources)))
    _check_keys(sources, report)
    with report.step():
        config = sources.resolve()
        report.settings = _values(sources, config, defaults=defaults)
    if report.errors:
        return report
    in_use = substitutes.on_disk(runtime.files, config)
    config = substitutes.applied(config, in_use)
    for root, path in in_use.items():
        report.warnings.append(f"{root} is out of use, and {path} replaces it")
        report.java_obstacles.append(
            f"Java refuses to start while {path} replaces {root}: run `bookkeeper disks restore` or `disks remove`"
        )
    report.ignored = [key for key, value in sources.values.items() if value and key in IGNORED_KEYS | WITHOUT_EFFECT]
    with report.step():
        check_directories_are_named(config)
    with report.step():
        validate(config)
        warn(config)
        check_user(config, runtime.user_name())
        _check_ports(config)
    if sources.is_of_node:  # release 0.7.0 wrote no value for these, and a node has processes for both
        config = with_defaults(config, WITHOUT_DUTIES)
    await _check_servers(runtime, config, report)
    with report.step():
        check_data_is_not_elsewhere(sources, config, {})
    with report.step():
        report.bookie_id = (await identify(runtime, config)).bookie_id
        _check_directories(runtime, config, report)
    with report.step():
        choice = choose_engine(runtime.files, config)
        report.engine_on_disk, report.engine, report.java_engine = choice.on_disk, choice.chosen, choice.java
        report.java_obstacles += _wrong_engine_for_java(sources, choice)
        if report.has_data and not report.errors:
            check_mounts(runtime, config)
        if choice.on_disk is None and is_index_lost(runtime.files, config):
            report.java_obstacles.append("the index is missing: start this bookie first, so that it rebuilds the index")
    with report.step():
        open_driver(configured_service_uri(config), runtime, config)  # checks the address and the extra; no connection
        _compare_with_java(sources, config, report)
    return report


def admit_java(runtime: Runtime, sources: SettingsSources) -> None:
    """Remove the marker that keeps Java from starting, after a report without obstacles. Raises `OSError`."""
    engine_marker.update(runtime.files, sources.resolve().journalDirectories, blocked=False)


async def _check_servers(runtime: Runtime, given: ServerConfiguration, report: Report) -> None:
    """Check each server by itself, so that one run names every setting to add."""
    host = await listen_host(runtime, given)
    config = with_dependent_defaults(given, host)
    report.changed_defaults += [*changed_defaults(config, host), *changed_http_defaults(given, config)]
    with report.step():
        check_index_library(host)
    with report.step():
        check_bookie_port(config, host)
    with report.step():
        check_http(runtime, config)
    with report.step():
        await check_clients(runtime, config)


def _wrong_engine_for_java(sources: SettingsSources, choice: EngineChoice) -> Iterator[str]:
    """Only the file counts, because Java reads no variables."""
    if engine_marker.java_misreads(sources.file, choice.chosen):
        yield (
            f"this bookie uses {choice.chosen}, but with this file Java would use another engine and destroy the data. "
            f"Put this line into the file: ledgerStorageClass={java_class(choice.chosen)}"
        )


def _check_keys(sources: SettingsSources, report: Report) -> None:
    """Find ignored security settings. The file may be meant for a node, so it may have keys for the broker."""
    report.ignored_security = sources.ignored_security(for_node=True)
    if for_broker := [key for key in sources.values if key.startswith(BROKER_PREFIX)]:
        sources.properties.referenced.update(for_broker)  # so that they are not reported as unknown
        report.warnings.append(
            f"only a node reads {', '.join(for_broker)}, and checks the values when it starts. Other servers do not "
            "start with those that concern security"
        )


def _values(sources: SettingsSources, config: ServerConfiguration, *, defaults: bool) -> dict[str, Value]:
    values, implied = {}, implied_settings(sources.values)
    for key, value in sorted((config.client_settings().model_dump() | config.model_dump()).items()):
        given = "journalDirectory" if key == "journalDirectories" and not sources.values.get(key) else key
        if sources.values.get(given):
            source = sources.properties.origin(given)
        elif key == "metadataServiceUri" and value:
            source = "BOOKKEEPER_URI"
        elif key in implied:
            source = "profileFile" if config.profileFile else "certsDir"
        elif defaults or key in ALWAYS_SHOWN:
            source = "default"
        else:
            continue
        values[key] = Value("" if value is None else "(hidden)" if is_secret(key) else as_written(value), source)
    return values


def _check_ports(config: ServerConfiguration) -> None:
    if config.httpServerEnabled:
        key, host = "httpServerPort", config.httpServerHost
    elif config.statsProviderClass and config.prometheusStatsHttpEnable:
        key, host = "prometheusStatsHttpPort", config.prometheusStatsHttpAddress
    else:
        return
    overlap = not config.listeningInterface or host in ("", "0.0.0.0", "::")
    if overlap and config.bookiePort == getattr(config, key) != 0:
        raise ConfigurationError(f"bookiePort and {key} are both {config.bookiePort}: change {key}")


def _check_directories(runtime: Runtime, config: ServerConfiguration, report: Report) -> None:
    assert report.bookie_id is not None
    roots = Directories.of(config).all
    for root in roots:
        existing = os.path.abspath(current(root))
        while not os.path.exists(existing):
            existing = os.path.dirname(existing)
        if not os.path.isdir(existing) or not os.access(existing, os.R_OK | os.W_OK | os.X_OK):
            raise ConfigurationError(f"{existing} is not a directory that this user can write: check path and owner")
        if runtime.files.exists(path := f"{current(root)}/{VERSION_FILE}"):
            found = parse_cookie(runtime.files.read_bytes(path))
            expected = Cookie.build(
                BookieId(report.bookie_id),
                journal_dirs=config.journalDirectories,
                ledger_dirs=config.ledgerDirectories,
                index_dirs=config.indexDirectories,
                instance_id=found.instance_id,
            )
            verify(expected, found, superset=config.allowStorageExpansion)
        elif has_cookie(root):
            report.java_obstacles.append(f"{root} is used with --instances: give each instance its own file")
    if needs_bucket(runtime.files, config):
        report.java_obstacles.append(NEEDS_BUCKET)
    if has_packed_fences(runtime.files, config):
        report.java_obstacles.append(
            "Java cannot read this bookie's packed fences: run `bookkeeper disks unpack-fences`"
        )
    unused = [root for root in roots if not has_cookie(root)]
    report.has_data = len(unused) < len(roots)
    if not report.has_data:
        report.warnings.append("the directories hold no data: this would start as a new bookie")
    elif unused and not (config.allowStorageExpansion or config.dataIntegrityStampMissingCookies):
        raise ConfigurationError(f"no cookie in {', '.join(unused)}: check that the disk is mounted")


def _refused_by_java(sources: SettingsSources, config: ServerConfiguration) -> Iterator[str]:
    """Yield the combinations of settings that only a Java bookie refuses."""

    def number(key: str, default: int) -> int:
        text = sources.values.get(key, "").strip()
        return int(text) if text.isdecimal() else default

    journal, index = config.journalFormatVersionToWrite, config.fileInfoFormatVersionToWrite
    if (journal >= EXPLICIT_LAC_JOURNAL) != (index >= 1):
        yield (
            f"Java refuses journalFormatVersionToWrite={journal} with fileInfoFormatVersionToWrite={index}: "
            "use 6 with 1, or an older journal with 0"
        )
    if sources.values.get("entryLogPerLedgerEnabled", "").lower() == "true" and config.useTransactionalCompaction:
        yield "Java refuses entryLogPerLedgerEnabled together with useTransactionalCompaction: remove one"
    if number("skipListArenaChunkSize", 4 << 20) < number("skipListArenaMaxAllocSize", 128 << 10):
        yield "Java refuses a skipListArenaChunkSize below skipListArenaMaxAllocSize: raise the first"


def _compare_with_java(sources: SettingsSources, config: ServerConfiguration, report: Report) -> None:
    described = descriptions(StoreSettings) | descriptions(ClientConfiguration) | descriptions(ServerConfiguration)
    given = {key: value for key, value in sources.values.items() if value and key in described}
    report.ignored_by_java = [key for key in given if "Not a Java key" in " ".join(described[key].split())]
    obstacles = report.java_obstacles
    scheme = parse_service_uri(configured_service_uri(config)).scheme
    if scheme not in ("zk", "etcd"):
        obstacles.append(f"Java cannot use a {scheme} metadata store: move to ZooKeeper by backup and restore")
    if scheme == "etcd" and config.autoRecoveryDaemonEnabled:
        obstacles.append("Java has no autorecovery on etcd: remove autoRecoveryDaemonEnabled from its file")
    ignored_by_java = [key for key in report.ignored_by_java if key != ALLOW_UNAUTHENTICATED]  # Java is open anyway
    if protections := [key for key in ignored_by_java if _PROTECTION.search(key)]:
        obstacles.append(f"Java ignores the security settings {', '.join(protections)}: secure it another way")
    for key, value in given.items():
        if _CLASS_KEY.search(key) and (":" in value or "." not in value):
            obstacles.append(f"{key}={value}: Java needs the full name of a Java class")
        elif key == "dbStorage_directIOEntryLogger" and value.lower() == "auto":
            obstacles.append(f"{key}=auto: Java needs true or false")
    obstacles += _refused_by_java(sources, config)
