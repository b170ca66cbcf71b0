"""Settings, under the names that operators know from `bk_server.conf`.

`properties` parses the files. Attributes are named exactly like the keys. Java keys that have no meaning here are
accepted and ignored; an unknown key is reported with the nearest known one.
"""

from __future__ import annotations

import difflib
import logging
import re
from collections.abc import Iterable, Mapping
from itertools import product
from pathlib import Path
from typing import Annotated, Any, Literal, Self, get_args

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PrivateAttr,
    ValidationError,
    ValidatorFunctionWrapHandler,
    WrapValidator,
    model_validator,
)

from .errors import ConfigurationError
from .promises import as_written
from .properties import Definition, Properties, read_text
from .tls_files import implied_settings

log = logging.getLogger(__name__)

ADDRESS_KEYS = ("metadataServiceUri", "zkServers", "zkLedgersRootPath")
BOOKIE_KEYS = (
    *ADDRESS_KEYS,
    *("bookieId", "bookiePort", "advertisedAddress", "listeningInterface"),
    *("journalDirectory", "journalDirectories", "ledgerDirectories", "indexDirectories"),
)
"""The settings that identify a bookie: its cluster, address and directories."""

ENVIRONMENT_PREFIXES = ("PULSAR_PREFIX_", "BK_")

_SECURITY_KEY = re.compile(
    "tls|sasl|auth|acl|security|keystore|truststore|token|password|permitted|^etcd|^certs|^profile", re.IGNORECASE
)
"""An empty variable resets other settings to their defaults, but leaves these as the file has them."""


def _split(value: object) -> object:
    if isinstance(value, str):
        return [item.strip() for item in value.split(",") if item.strip()]
    return value


def _split_regions(value: object) -> object:
    return _split(value.replace(";", ",")) if isinstance(value, str) else value


StringList = Annotated[list[str], BeforeValidator(_split)]
RegionList = Annotated[list[str], BeforeValidator(_split_regions)]
"""Separated by semicolons, in Java; commas do as well."""


def _true_false_or_auto(value: object, parse: ValidatorFunctionWrapHandler) -> object:
    try:
        return parse(value.lower() if isinstance(value, str) else value)
    except ValidationError:
        raise ValueError("should be true, false or auto") from None  # not one complaint for each kind of value


AutoBool = Annotated[bool | Literal["auto"], WrapValidator(_true_false_or_auto)]
"""Yes, no, or as the bookie finds best."""


def parse_properties(text: str) -> dict[str, str]:
    """Parse the text of a settings file, without following includes. Raises `ConfigurationError`."""
    return Properties().parse(text).values()


def _java_number(value: object, annotation: object) -> object:
    """Convert the number forms that Java accepts and pydantic does not: `0xFA0`, `0b11` and `0.97f`."""
    kinds = (annotation, *get_args(annotation))
    if not isinstance(value, str) or not (int in kinds or float in kinds):
        return value
    if re.fullmatch("0x[0-9a-fA-F]+|0b[01]+", value):
        return int(value, 0)
    return value[:-1] if float in kinds and re.search(r"[0-9.][fFdD]$", value) else value


def _nearest(key: str, known: Iterable[str]) -> str | None:
    near = difflib.get_close_matches(key, known, 1, cutoff=0.8)
    return near[0] if near else None


def is_secret(key: str) -> bool:
    """Whether the value of a setting must never be shown."""
    field = ServerConfiguration.model_fields.get(key) or ClientConfiguration.model_fields.get(key)
    return field is not None and not field.repr


class Settings(BaseModel):
    """Base class of the immutable, validated configurations."""

    model_config = ConfigDict(
        extra="ignore", frozen=True, validate_default=False, hide_input_in_errors=True, defer_build=True
    )

    @classmethod
    def from_mapping(cls, values: Mapping[str, Any], *, source: str = "configuration") -> Self:
        """Build from keys and values. Raises `ConfigurationError` naming each bad key."""
        cls._report_unknown(values, source)
        fields = cls.model_fields
        given = {
            key: _java_number(value, fields[key].annotation) if key in fields else value
            for key, value in values.items()
            if value != ""
        }
        try:
            settings = cls(**given)
        except ValidationError as error:
            problems = "; ".join(
                f"{'.'.join(map(str, issue['loc'])) or 'settings'}: {issue['msg']}"
                + (f" (got {issue['input']!r})" if issue["loc"] and not is_secret(str(issue["loc"][0])) else "")
                for issue in error.errors()
            )
            raise ConfigurationError(f"{source}: {problems}") from None
        return settings

    @classmethod
    def from_file(
        cls, path: str | Path, *, text: str | None = None, environ: Mapping[str, str] | None = None, **overrides: Any
    ) -> Self:
        """Build from a properties file (or its `text`), `BK_*` variables and overrides; later sources win."""
        properties = Properties(environ).parse(read_text(Path(path)) if text is None else text, Path(path))
        properties = properties.overridden(cls.environment_definitions(environ or {}))
        return cls.from_properties(properties, overrides, str(path))

    @classmethod
    def from_properties(
        cls, properties: Properties, overrides: Mapping[str, Any], source: str, *, quiet: bool = False
    ) -> Self:
        """Build from parsed definitions and the `overrides` that are not None. `quiet` suppresses warnings."""
        given = {key: value for key, value in overrides.items() if value is not None}
        properties = properties.overridden({key: Definition(as_written(given[key]), "command line") for key in given})
        known = {*cls.known_keys(), "journalDirectory"}
        values = {
            key: properties.value(key, strict=key in known and not is_secret(key))
            for key in properties.definitions
            if key not in given
        }
        for key in filter(is_secret, sorted(known & values.keys())):  # any other ${ may be part of a password
            if unset := re.search(r"\$\{(env|sys):[\w.-]+\}", values[key]):
                raise ConfigurationError(f"{properties.origin(key)}: {key}: {unset[0]} is not defined; set it")
        for key in [key for key in values if key not in known]:
            value = values.pop(key)
            if not quiet and key not in properties.referenced:
                cls._report_unknown({key: value}, properties.origin(key))
        try:
            return cls.from_mapping(values | given, source=source)
        except ConfigurationError as error:
            origins = [properties.origin(key) for key in values if re.search(rf"\b{key}[:= ]", str(error))]
            raise ConfigurationError(f"{error} [{'; '.join(origins)}]" if origins else str(error)) from None

    @classmethod
    def environment_definitions(cls, environ: Mapping[str, str]) -> dict[str, Definition]:
        """The settings among the `PULSAR_PREFIX_*` and `BK_*` variables; the latter win."""
        known = {*cls.known_keys(), *IGNORED_KEYS}
        found = {}
        for prefix, (name, value) in product(ENVIRONMENT_PREFIXES, environ.items()):
            key = name.removeprefix(prefix)
            if key == name or (not value and _SECURITY_KEY.search(key)):
                continue
            if key in known or key == "journalDirectory":  # the old name of journalDirectories
                found[key] = Definition(value, name)
            elif near := _nearest(key, known):
                log.warning("the environment variable %s is not a setting; did you mean %s%s?", name, prefix, near)
        return found

    @classmethod
    def environment_values(cls, environ: Mapping[str, str]) -> dict[str, str]:
        """The values of `environment_definitions`."""
        return {key: definition.text for key, definition in cls.environment_definitions(environ).items()}

    def changed_settings(self) -> dict[str, str]:
        """The settings that are not the defaults, written as in a file. Secrets are not shown."""
        fields = type(self).model_fields
        changed = self.model_dump(exclude_defaults=True)
        return {key: as_written(value) if fields[key].repr else "(hidden)" for key, value in changed.items()}

    @classmethod
    def known_keys(cls) -> Iterable[str]:
        return cls.model_fields.keys()

    @classmethod
    def _report_unknown(cls, values: Mapping[str, Any], source: str) -> None:
        known = set(cls.known_keys())
        for key in values:
            if key not in known and key not in IGNORED_KEYS:
                near = _nearest(key, known)
                hint = f"; did you mean {near}?" if near else ""
                log.warning("%s: unknown setting %s is ignored%s", source, key, hint)


MAX_ROCKS_MB = 1 << 20
MAX_ROCKS_BYTES = MAX_ROCKS_MB << 20
"""RocksDB's sizes: a terabyte is more than anybody means, and fits its numbers."""

_JAVA_ONLY = """
    enableLocalTransport disableServerSocketBind serverTcpLinger byteBufAllocatorSizeInitial
    byteBufAllocatorSizeMin byteBufAllocatorSizeMax serverNumIOThreads serverNumAcceptorThreads enableBusyWait
    numAddWorkerThreads
    preserveMdcForTaskExecution journalWriteBufferSizeKB bookieDeathWatchInterval extraServerComponents
    ignoreExtraServerComponentsStartupFailures numLongPollWorkerThreads readWorkerThreadsThrottlingEnabled
    requestTimerTickDurationMs requestTimerNumTicks enableTaskExecutionStats journalAdaptiveGroupWrites
    journalReuseFiles journalChannelProvider numJournalCallbackThreads
    entryLogFilePreallocationEnabled flushEntrylogBytes readBufferSizeBytes writeBufferSizeBytes
    numOfMemtableFlushThreads entrylogMapAccessExpiryTimeInSeconds maximumNumberOfActiveEntryLogs
    entryLogPerLedgerCounterLimitsMultFactor skipListArenaChunkSize skipListArenaMaxAllocSize
    fileInfoCacheInitialCapacity
    dbStorage_directIOEntryLoggerTotalWriteBufferSizeMB dbStorage_directIOEntryLoggerTotalReadBufferSizeMB
    dbStorage_directIOEntryLoggerReadBufferSizeMB dbStorage_directIOEntryLoggerMaxFdCacheTimeSeconds
    dbStorage_rocksDB_numLevels dbStorage_rocksDB_format_version
    dbStorage_rocksDB_checksum_type dbStorage_rocksDB_logPath dbStorage_rocksDB_logLevel defaultRocksdbConf
    entryLocationRocksdbConf ledgerMetadataRocksdbConf maxOperationNumbersInSingleRocksdbWriteBatch
    gcEntryLogMetadataCacheEnabled gcEntryLogMetadataCachePath tlsProvider
    clientKeyStoreType clientTrustStoreType startTLSTimeoutSecs kerberos.kinit
    registrationManagerClass metastoreImplClass metastoreMaxEntriesPerScan ledgerIdFormatterClass
    entryFormatterClass ledgerManagerFactoryDisableClassCheck enableHealthCheck enableStatistics
    codahaleStatsPrefix codahaleStatsOutputFrequencySeconds codahaleStatsGraphiteEndpoint
    codahaleStatsCSVEndpoint codahaleStatsSlf4jEndpoint codahaleStatsJmxEndpoint limitStatsLogging
    httpServerClass entryLogPerLedgerEnabled fileInfoMaxIdleTime
    reppEnableValidation reppDisallowBookiePlacementInRegionFeatureName
    reppDisableDurabilityFeatureName allocatorPoolingConcurrency allocatorOutOfMemoryPolicy
    allocatorLeakDetectionPolicy allocatorExitOnOutOfMemory storageserver.grpc.port dlog.bkcEnsembleSize
    dlog.bkcWriteQuorumSize dlog.bkcAckQuorumSize storage.range.store.dirs storage.serve.readonly.tables
    storage.cluster.controller.schedule.interval.ms
"""

IGNORED_KEYS: frozenset[str] = frozenset(_JAVA_ONLY.split())
"""Keys of the Java system without a meaning here."""


class StoreSettings(Settings):
    """Settings shared by bookies and clients (spec metadata §11)."""

    allocatorPoolingPolicy: Literal["PooledDirect", "UnpooledHeap"] = "PooledDirect"
    """`PooledDirect` makes glibc keep freed memory for the life of the process: faster for large entries, but more
    resident memory. `UnpooledHeap` leaves the allocator alone."""
    metadataServiceUri: str | None = None
    """Metadata store, such as `zk://zk1:2181;zk2:2181/ledgers` or `sqlite:///path/meta.db`."""
    zkServers: str | None = None
    """Deprecated. Comma-separated ZooKeeper servers, used if `metadataServiceUri` is unset."""
    zkLedgersRootPath: str = "/ledgers"
    """Deprecated. Root path of the cluster, used with `zkServers`."""
    zkTimeout: int = Field(10000, gt=0)
    """Metadata session timeout in ms. Also limits connecting to ZooKeeper and each request."""
    zkEnableSecurity: bool = False
    """Create ZooKeeper nodes with ACLs that restrict them to their creator; see `zkAuth`."""
    zkRequestRateLimit: float = 0
    """Maximum ZooKeeper requests per second; 0 is unlimited."""
    zkRetryBackoffStartMs: int | None = Field(None, gt=0)
    """Initial backoff before a ZooKeeper request is retried. Default: `zkTimeout`."""
    zkRetryBackoffMaxMs: int | None = Field(None, gt=0)
    """Maximum backoff between retries. Default: `zkTimeout`."""
    zkRetryBackoffMaxRetries: int = Field(2**31 - 1, ge=0)
    """Maximum retries of a ZooKeeper request that got no response."""
    zkMaxOutstandingRequests: int = Field(64, gt=0, le=200)
    """Maximum ZooKeeper requests in flight; further requests wait. Not a Java key."""
    zkJuteMaxBuffer: int = Field(1_048_575, ge=4096)
    """Largest request that the ZooKeeper servers accept (their `jute.maxbuffer`), in bytes. Not a Java key."""
    zkAuth: str | None = Field(None, repr=False)
    """ZooKeeper credentials as `scheme:credentials`, such as `digest:user:password`. Not a Java key."""
    zkAuthPath: str | None = None
    """File that holds the value of `zkAuth`. Not a Java key."""
    zkAclId: str | None = Field(None, repr=False)
    """DistributedLog's shared identity. Nodes of streams are then writable only with it, and readable by all."""
    zkAclIdPath: str | None = None
    """File that holds the value of `zkAclId`. Not a Java key."""
    zkSasl: bool | None = None
    """Authenticate to ZooKeeper with SASL. Default: if the JAAS file has `zkSaslSection`. Not a Java key."""
    zkSaslSection: str | None = None
    """JAAS section for ZooKeeper. Default: `Client`. Not a Java key."""
    zkSaslServiceName: str | None = None
    """Service name in the Kerberos principals of the ZooKeeper servers. Default: `zookeeper`. Not a Java key."""
    zkTls: bool | None = None
    """Connect to ZooKeeper with TLS. Default: if `zkTlsTrustStore` or `zkTlsKeyStore` is set. Not a Java key."""
    zkTlsTrustStore: str | None = None
    """Authorities of ZooKeeper's certificates, as PEM, PKCS12 or JKS. Default: the system's. Not a Java key."""
    zkTlsTrustStorePasswordPath: str | None = None
    """File that holds the password of `zkTlsTrustStore`. Not a Java key."""
    zkTlsKeyStore: str | None = None
    """Client key and certificate for ZooKeeper, as PEM, PKCS12 or JKS. Not a Java key."""
    zkTlsKeyStorePasswordPath: str | None = None
    """File that holds the password of `zkTlsKeyStore`. Not a Java key."""
    zkTlsCertificatePath: str | None = None
    """PEM certificate chain, if `zkTlsKeyStore` holds only the key. Not a Java key."""
    zkTlsHostnameVerification: bool | None = None
    """Check that a ZooKeeper server's certificate names its host. Default: true. Not a Java key."""
    etcdTls: bool = False
    """Connect to etcd with TLS. Implied by `etcdCaFile` and `etcdCertFile`. Not a Java key."""
    etcdCaFile: str | None = None
    """PEM file of the authorities that sign etcd's certificates. Default: the system's. Not a Java key."""
    etcdCertFile: str | None = None
    """PEM client certificate for etcd. Not a Java key."""
    etcdKeyFile: str | None = None
    """PEM private key of `etcdCertFile`. Not a Java key."""
    etcdUser: str | None = None
    """User name for etcd's password authentication. Not a Java key."""
    etcdPassword: str | None = Field(None, repr=False)
    """Password of `etcdUser`; prefer `etcdPasswordPath`. Not a Java key."""
    etcdPasswordPath: str | None = None
    """File that holds the password of `etcdUser`. Not a Java key."""
    zkReplicationTaskRateLimit: float = 0
    """Under-replicated ledgers that a worker takes from ZooKeeper per second; 0 is unlimited."""
    storeSystemTimeAsLedgerUnderreplicatedMarkTime: bool = True
    """Record when a ledger was marked under-replicated."""
    ledgerManagerType: str | None = None
    """Deprecated. Node layout if the URI names none: `flat`, `hierarchical` or `longhierarchical`."""
    allowShadedLedgerManagerFactoryClass: bool = False
    """Accept a ledger manager class name that has the shading prefix."""
    shadedLedgerManagerFactoryClassPrefix: str = "dlshade."
    """Prefix stripped from shaded class names."""
    ledgerManagerFactoryClass: str | None = None
    """Deprecated. Java class name of the node layout, used with `zkServers`."""
    ledgerMetadataVersion: int = -1
    """Metadata format of new ledgers, 1 to 3; -1 is the latest."""

    # TLS and SASL
    certsDir: str | None = None
    """Directory with `ca.crt`, `tls.crt` and `tls.key`. Makes mutual TLS with these files, and reloading, the default
    for bookies, the metadata store and HTTP. Not a Java key."""
    profileFile: str | None = None
    """A profile, whose key and certificates replace those of `certsDir`. Loading it as the settings file sets this. Not
    a Java key."""
    tlsProviderFactoryClass: str | None = None
    """`org.apache.bookkeeper.tls.TLSContextFactory` enables TLS. A client with it never uses plaintext."""
    tlsClientAuthentication: bool = False
    """Mutual TLS: a bookie requires a certificate on TLS connections, and a client presents one."""
    tlsKeyStoreType: str = "JKS"
    """`JKS`, `PKCS12` or `PEM`. Only Java needs it; here the format is detected."""
    tlsKeyStore: str | None = None
    """Path of the key store, or of the PEM private key."""
    tlsKeyStorePasswordPath: str | None = None
    """File with the key store's password."""
    tlsTrustStoreType: str = "JKS"
    """Like `tlsKeyStoreType`, for the trust store."""
    tlsTrustStore: str | None = None
    """Path of the trusted CA certificates. A client without it trusts the system's CAs."""
    tlsTrustStorePasswordPath: str | None = None
    """File with the trust store's password."""
    tlsCertificatePath: str | None = None
    """Path of the certificate chain for a PEM key."""
    tlsCertFilesRefreshDurationSeconds: int = Field(0, ge=0)
    """Interval between checks for changed TLS files, which new connections then use; 0 disables reloading."""
    tlsEnabledCipherSuites: StringList | None = None
    """Allowed cipher suites, by their Java names. Listing one TLS 1.3 suite enables all three."""
    tlsEnabledProtocols: StringList | None = None
    """Allowed TLS versions. Default: `TLSv1.2,TLSv1.3`."""
    saslJaasConfigFile: str | None = None
    """Path of the JAAS file. Default: `-Djava.security.auth.login.config` in `BOOKIE_EXTRA_OPTS`. Not a Java key."""

    @model_validator(mode="before")
    @classmethod
    def _with_tls_files(cls, given: Any) -> Any:
        if not isinstance(given, dict):
            return given
        return given | {key: value for key, value in implied_settings(given).items() if given.get(key) is None}


class ServerConfiguration(StoreSettings):
    """A bookie's settings (spec bookie-server §6.3, bookie-storage §13)."""

    # identity and network
    bookieId: str | None = None
    """Stable id of this bookie. Default: `host:port`."""
    machineId: str | None = None
    """Name of the machine, the same for all bookies that fail together. Default: the host part of the bookie id. Not a
    Java key."""
    allowTooFewMachines: bool = False
    """Let clients put several copies on one machine while the whole cluster has fewer machines than an ensemble needs.
    Not a Java key."""
    bookiePort: int = Field(3181, ge=0, le=65535)
    """TCP port for clients."""
    allowEphemeralPorts: bool = False
    """Allow `bookiePort=0`, which picks a free port and requires `bookieId`."""
    advertisedAddress: str | None = None
    """Host name or address published to clients. Default: the address of `listeningInterface`, else of the host
    name."""
    listeningInterface: str | None = None
    """Network interface, such as `eth0`. If it is set, or if the published address is a loopback address, the bookie
    listens only on that address; otherwise on all IPv4 and IPv6 addresses."""
    useHostNameAsBookieID: bool = False
    """Publish the host name instead of the IP address, unless `advertisedAddress` is set."""
    useShortHostName: bool = False
    """Cut that host name at its first dot."""
    allowLoopback: bool = False
    """Allow publishing a loopback address."""
    nettyMaxFrameSizeBytes: int = Field(5242880, ge=1024)
    """Maximum protocol frame size, which limits the entry size. Use the same value on clients and bookies."""
    serverTcpNoDelay: bool = True
    """Set TCP_NODELAY on connections."""
    serverSockKeepalive: bool = True
    """Enable TCP keepalive."""
    serverTcpKeepIdle: int = -1
    """Idle seconds before the first keepalive probe; -1 is the system default."""
    serverTcpKeepIntvl: int = -1
    """Seconds between keepalive probes; -1 is the system default."""
    serverTcpKeepCnt: int = -1
    """Failed probes before a connection is dropped; -1 is the system default."""
    serverWriteBufferLowWaterMark: int = Field(393216, gt=0)
    """Unsent bytes on a connection below which backpressure ends."""
    serverWriteBufferHighWaterMark: int = Field(524288, gt=0)
    """Unsent bytes on a connection above which backpressure starts."""
    permittedStartupUsers: StringList | None = None
    """OS users allowed to start the bookie. Default: any."""

    # limits
    maxPendingAddRequestsPerThread: int = 10000
    """Adds of one connection that may wait for capacity; more are rejected. 0 or less is unlimited."""
    maxPendingReadRequestsPerThread: int = 10000
    """Reads of one connection that may wait for the disk; more are rejected, except for recovery. 0 is unlimited."""
    numReadWorkerThreads: Annotated[int, AfterValidator(lambda count: count or 8)] = Field(8, ge=0)
    """Threads that read from ledger storage. 0 selects the default, because disk reads never run on the event loop."""
    numHighPriorityWorkerThreads: int = 8
    """Concurrency reserved for fencing and recovery reads."""
    maxAddsInProgressLimit: int = 0
    """Maximum adds in progress before backpressure; 0 is unlimited."""
    maxReadsInProgressLimit: int = 0
    """Maximum reads in progress before backpressure; 0 is unlimited."""
    maxBatchReadSize: int = Field(5242880, gt=0)
    """Maximum bytes in a batch read response."""
    waitTimeoutOnResponseBackpressureMs: int = 60000
    """Timeout for a client that reads none of its responses. Java's default is -1 (none)."""
    closeChannelOnResponseTimeout: bool = True
    """On that timeout, close the connection. If false (Java's default), drop the responses."""
    requestMemoryMaxSizeMb: int | None = Field(None, gt=0)
    """Memory for buffered requests and responses, at least 16 maximum-size frames. Above it, connections of the peer
    that holds the most are closed. Default: a quarter of `directMemoryBudgetMb`. Not a Java key."""
    peerLoopSharePercent: int = Field(12, gt=0, le=100)
    """Share of event loop time guaranteed to each client address. A peer above it briefly yields to lighter peers; 100
    disables this. Not a Java key."""
    maxConnections: int = Field(10000, gt=0)
    """Maximum connections, within the open file limit. Above it, the longest idle or the new connection is closed. Not
    a Java key."""
    maxConnectionsPerPeer: int = 0
    """Maximum connections from one address; 0 is three quarters of the total. Not a Java key."""
    reservedFileDescriptors: int | None = Field(None, ge=0)
    """File descriptors reserved for storage. Default: half of `ulimit -Hn`, at most 1024. Not a Java key."""
    firstRequestTimeoutMs: int = Field(60000, gt=0)
    """Close a new connection that sends nothing within this time. Not a Java key."""
    idleConnectionEvictionMs: int = Field(60000, ge=0)
    """Idle time after which a connection may be evicted at the connection limit. Not a Java key."""
    maxLongPolls: int = Field(50000, gt=0)
    """Maximum pending long polls. A connection may use a quarter of the remainder, or 16; more fail with
    ETOOMANYREQUESTS. Not a Java key."""
    maxLongPollsPerLedger: int = Field(20000, gt=0)
    """Maximum pending long polls per ledger. Not a Java key."""
    maxLongPollsPerConnection: int = Field(10000, gt=0)
    """Maximum pending long polls per connection. Not a Java key."""
    longPollMaxTimeoutMs: int = Field(600000, gt=0)
    """Upper limit on the timeout that a long poll requests. Not a Java key."""
    frameCompletionTimeoutMs: int = Field(30000, gt=0)
    """Close a connection whose partial frame is not completed within this time. Not a Java key."""
    ledgerHandleCacheSize: int = Field(100000, gt=0)
    """Ledgers whose master key, fenced flag and LAC are cached. Not a Java key."""
    shutdownTimeoutMs: int = Field(60000, gt=0)
    """Timeout for a clean shutdown. After it the process exits, and the next start replays the journal. Not a Java
    key."""
    shutdownDrainTimeoutMs: int = Field(2000, ge=0)
    """Time allowed at shutdown for adds in flight before connections are closed. Not a Java key."""

    # disks and data integrity
    journalDirectories: StringList = Field(default_factory=lambda: ["/tmp/bk-txn"])
    """Directories for journals, one journal each. A bookie does not start unless this is set. `journalDirectory` is the
    deprecated name."""
    ledgerDirectories: StringList = Field(default_factory=lambda: ["/tmp/bk-data"])
    """Directories for entry logs. A bookie does not start unless this is set."""
    indexDirectories: StringList | None = None
    """Directories for indexes, one per ledger directory. Default: the ledger directories."""
    allowStorageExpansion: bool = False
    """Accept new empty directories at startup. DbLedgerStorage needs `disks add` instead."""
    allowMultipleDirsUnderSameDiskPartition: bool = True
    """Allow several directories of one kind on the same file system."""
    diskUsageThreshold: float = Field(0.95, gt=0, lt=1)
    """Used fraction of a disk above which its directory is full."""
    diskUsageWarnThreshold: float = Field(0.90, gt=0, lt=1)
    """Used fraction above which a directory is almost full."""
    diskUsageLwmThreshold: float | None = None
    """Used fraction below which full directories become writable again. Default: a fifth of the way from
    `diskUsageThreshold` to `diskUsageWarnThreshold`."""
    diskStallTimeoutSec: int = Field(20, ge=0)
    """Seconds after which a sync that has not returned makes the bookie read-only; 0: never. A ledger disk does so only
    once the write cache is full. Not a Java key."""
    diskFailurePolicy: Literal["continue", "exit"] = "continue"
    """`continue`: reopen a failed disk when it works again, or else substitute it if other bookies can refill it; be
    read-only while a journal fails. `exit`: exit with code 5. Not a Java key."""
    diskFailureTimeoutSec: int = Field(120, gt=0)
    """Seconds after which a disk that hangs or keeps returning errors counts as failed. Not a Java key."""
    diskCheckInterval: int = Field(10000, gt=0)
    """Interval between disk usage checks, in ms."""
    readOnlyModeEnabled: bool = True
    """Become read-only when disks are full. If false, the bookie shuts down."""
    readOnlyModeOnAnyDiskFullEnabled: bool = True
    """Become read-only when any directory is full, not only when all are."""
    forceReadOnlyBookie: bool = False
    """Start read-only and stay read-only."""
    persistBookieStatusEnabled: bool = False
    """Keep the read-only status across restarts."""
    localConsistencyCheckOnStartup: bool = False
    """Verify all entries in the background after startup."""
    localScrubInterval: int = 604800
    """Seconds between scrubber runs, with 50% jitter; 0 disables them, which is Java's default."""
    localScrubRateLimit: float = Field(5000, ge=0)
    """Entries that the scrubber verifies per second; 0 is unlimited. Java's default is 60."""
    localScrubRateByBytes: int = Field(8 << 20, ge=0)
    """Bytes that the scrubber reads per second; 0 is unlimited. The default reads 20 TB a month. Not a Java key."""
    metadataBackupIntervalSec: float = Field(300, ge=0)
    """Seconds between the metadata backups that a bookie writes to `metadata-backups` in its first ledger directory,
    unless three other machines take backups; 0 disables them, and is the default with Pulsar's `metadata-store:`
    address. Not a Java key."""
    localRepairQueueSize: int = Field(10_000, ge=0)
    """Maximum damaged entries queued for repair from other bookies; 0 only reports damage. Not a Java key."""
    sanityCheckMetricsEnabled: bool = False
    """Publish the result of a periodic sanity test."""
    dataIntegrityChecking: bool = False
    """Detect possible data loss at startup, fence the affected ledgers and copy missing entries from other bookies.
    Needed to run safely without a synced journal."""
    dataIntegrityStampMissingCookies: bool = False
    """With `dataIntegrityChecking`, start and repair when a directory has lost its cookie."""
    dataIntegrityRateByBytes: int = Field(-1, ge=-1)
    """Maximum bytes per second copied to restore lost entries; -1 is unlimited. Not a Java key."""
    packedFencesThreshold: int = Field(10_000, ge=0)
    """A new or emptied bookie that must fence at least this many closed ledgers of other bookies packs those fences;
    0 is never. Java and releases up to 0.3.0 then need `bookkeeper disks unpack-fences` first. Not a Java key."""

    # journal
    journalFormatVersionToWrite: int = Field(6, ge=4, le=6)
    """Format of new journal files, 4 to 6. Only 6 stores explicit LACs."""
    journalMaxSizeMB: int = Field(2048, gt=0)
    """Size at which a journal file is rolled."""
    journalMaxBackups: int = Field(5, ge=0)
    """Journal files kept after they are checkpointed, unless their disk is short of space."""
    journalPreAllocSizeMB: int = Field(16, gt=0)
    """Step in which journal space is preallocated."""
    journalRemoveFromPageCache: bool = True
    """Drop synced journal data from the page cache."""
    journalSyncData: bool = True
    """Sync the journal before acknowledging. If false, a power failure can lose acknowledged entries on this bookie."""
    journalWriteData: bool = True
    """Write entries to the journal. If false, a crash loses unflushed entries on this bookie; requires
    `dataIntegrityChecking`."""
    journalMaxGroupWaitMSec: int = 2
    """Upper limit on the wait for more records in a group commit; 0 disables waiting."""
    journalBufferedWritesThreshold: int = 524288
    """Bytes at which a group commit batch is full."""
    journalBufferedEntriesThreshold: int = 0
    """Records at which a batch is full; 0 is `journalQueueSize`."""
    journalFlushWhenQueueEmpty: bool = False
    """Write a batch without waiting for more records."""
    journalAlignmentSize: int = 512
    """Batches are padded to a multiple of this many bytes; a multiple of 512."""
    journalQueueSize: int = Field(10000, gt=0)
    """Maximum records queued per journal before backpressure."""
    journalMaxMemorySizeMb: int | None = None
    """Memory for the queues of all journals. Default: 5% of the machine's memory."""
    journalPageCacheFlushIntervalMSec: int = 1000
    """Interval between syncs when `journalSyncData` is false."""
    skipReplayJournalInvalidRecord: bool = False
    """Start despite a damaged journal by skipping the rest of the file. Can lose acknowledged entries."""

    # ledger storage
    ledgerStorageClass: str | None = None
    """Storage engine: DbLedgerStorage, SortedLedgerStorage or InterleavedLedgerStorage, by Java class name. If unset,
    the engine found on disk; for empty directories, SortedLedgerStorage as in Java, or DbLedgerStorage with SQLite."""
    sortedLedgerStorageEnabled: bool = True
    """If false, SortedLedgerStorage means InterleavedLedgerStorage."""
    skipListSizeLimit: int = Field(64 << 20, gt=0)
    """Bytes that SortedLedgerStorage buffers before a flush; at most half of `dbStorage_writeCacheMaxSizeMb`."""
    pageSize: int = Field(8192, gt=0, multiple_of=8)
    """Bytes per index page of the Sorted and Interleaved engines."""
    pageLimit: int = -1
    """Maximum cached index pages. If not positive, a tenth of the memory budget."""
    openFileLimit: int = 20000
    """Maximum open index files; lowered to fit the process's descriptor limit. If not positive, only that applies."""
    fileInfoFormatVersionToWrite: int = Field(1, ge=0, le=1)
    """Header version of index files. Version 0 has no explicit LAC and needs `journalFormatVersionToWrite` below 6."""
    flushInterval: int = Field(10000, gt=0)
    """Interval between checkpoints of ledger storage, in ms."""
    logSizeLimit: int = Field(1 << 30, ge=0, le=1 << 30)
    """Size in bytes at which an entry log is sealed; at most 1 GiB."""
    minUsableSizeForEntryLogCreation: int | None = None
    """Free bytes needed to create an entry log when all directories are full. Default: `logSizeLimit`."""
    minUsableSizeForIndexFileCreation: int = 100 << 20
    """Free bytes needed to create an index file."""
    minUsableSizeForHighPriorityWrites: int | None = None
    """Free bytes needed to accept recovery writes on full disks. Consumer groups need 1.5 times as much. Default:
    `minUsableSizeForEntryLogCreation` if set, else `logSizeLimit`, but at most 1/128 of the disk."""
    minUsableSizeForJournalWrites: int | None = Field(None, ge=0)
    """Free bytes on a journal disk below which the bookie is read-only. Default: four times `journalPreAllocSizeMB`,
    at most 1/16 of the disk. Not a Java key."""
    directMemoryBudgetMb: int | None = Field(None, gt=0)
    """Memory budget that sizes the caches, like Java's maximum direct memory. Default: a quarter of the machine's
    memory, at most 2048. Not a Java key."""
    dbStorage_writeCacheMaxSizeMb: int | None = Field(None, gt=0)
    """Total write cache size. Default: a quarter of the memory budget."""
    dbStorage_readAheadCacheMaxSizeMb: int | None = Field(None, gt=0)
    """Total read cache size. Default: a quarter of the memory budget."""
    dbStorage_readAheadCacheBatchSize: int = Field(100, ge=0)
    """Entries read ahead after a cache miss."""
    dbStorage_readAheadCacheBatchBytesSize: int = -1
    """Maximum bytes read ahead; -1 is the upper limit, a quarter of a directory's read cache."""
    dbStorage_maxThrottleTimeMs: int = Field(10000, ge=0)
    """Time an add waits for write cache space before it is rejected."""
    dbStorage_directIOEntryLogger: AutoBool = "auto"
    """Write entry logs with O_DIRECT; the format is unchanged. `auto` (not a Java value) does so under sustained writes
    of entries averaging 4 KB or more, with few reads."""
    dbStorage_reservedSpaceMb: int = Field(64, ge=0)
    """Space reserved per index directory for fencing, deletion and startup on a full disk; at most 1/32 of the file
    system. Not a Java key."""
    dbStorage_rocksDB_blockCacheSize: int | None = Field(None, ge=0, le=MAX_ROCKS_BYTES)
    """Bytes of block cache per location index. Default: a tenth of the memory budget, split across directories."""
    dbStorage_rocksDB_writeBufferSizeMB: int = Field(16, gt=0, le=MAX_ROCKS_MB)
    """Size of each of up to four memtables. Java's default is 64."""
    dbStorage_rocksDB_sstSizeInMB: int = Field(64, gt=0, le=MAX_ROCKS_MB)
    """Target size of the location index's SST files."""
    dbStorage_rocksDB_blockSize: int = Field(4096, gt=0, le=1 << 30)
    """Block size of the location index, in bytes. A cold lookup decompresses one block. Java's default is 65536."""
    dbStorage_rocksDB_bloomFilterBitsPerKey: int = 10
    """Bloom filter bits per key of the location index."""
    dbStorage_rocksDB_numFilesInLevel0: int = Field(16, gt=0, le=10_000)
    """Level 0 files that trigger a compaction. Java's default is 4, with larger memtables."""
    dbStorage_rocksDB_maxSizeInLevel1MB: int = Field(256, gt=0, le=MAX_ROCKS_MB)
    """Target size of level 1."""
    dbStorage_rocksDB_lz4CompressionEnabled: bool = True
    """Compress the location index with LZ4."""

    # garbage collection and compaction
    gcWaitTime: int = Field(600000, gt=0)
    """Interval between garbage collection passes, in ms."""
    gcMetadataOpRateLimit: float = 1000
    """Maximum metadata operations per second during garbage collection."""
    gcEntryLogMetadataCacheMaxLedgers: int = Field(1_000_000, ge=0)
    """Cached (entry log, ledger) sizes, about 90 bytes each. The rest are reread in each pass. Not a Java key."""
    gcOverreplicatedLedgerWaitTime: int = 86400000
    """Interval in ms between removals of ledgers that no longer list this bookie; 0 disables them."""
    gcOverreplicatedLedgerMaxConcurrentRequests: int = Field(1000, gt=0)
    """Concurrent metadata requests of that check."""
    verifyMetadataOnGC: bool = False
    """Recheck a ledger's metadata before deleting its data."""
    isForceGCAllowWhenNoSpace: bool = False
    """Collect and compact urgently from `diskUsageWarnThreshold` on. On a full disk the bookie always does."""
    forceAllowCompaction: bool = False
    """Allow forced compaction even if its interval is disabled."""
    minorCompactionThreshold: float = 0.2
    """Minor compaction rewrites entry logs whose live fraction is below this; 0 disables it."""
    minorCompactionInterval: int = 3600
    """Seconds between minor compactions; 0 disables them."""
    minorCompactionMaxTimeMillis: int = -1
    """Time limit of a minor compaction; -1 is unlimited."""
    majorCompactionThreshold: float = 0.8
    """Major compaction rewrites entry logs whose live fraction is below this; 0 disables it."""
    majorCompactionInterval: int = 86400
    """Seconds between major compactions; 0 disables them."""
    majorCompactionMaxTimeMillis: int = -1
    """Time limit of a major compaction; -1 is unlimited."""
    isThrottleByBytes: bool = False
    """Throttle compaction by bytes instead of entries."""
    compactionRate: float = 1000
    """Deprecated. The default of `compactionRateByEntries`."""
    compactionRateByEntries: float | None = None
    """Entries compacted per second. Default: `compactionRate`."""
    compactionRateByBytes: float = 1000000
    """Bytes compacted per second, with `isThrottleByBytes`."""
    compactionUnlimitedWhenUrgent: bool = False
    """Ignore the compaction rate while collection is urgent, unless it was changed at run time. Not a Java key."""
    compactionPunchHoles: bool = False
    """On ext4 and XFS, free deleted ledgers' blocks inside entry logs instead of copying the others. Not a Java key."""
    compactionHours: str = ""
    """Times of day in UTC for scheduled compaction, such as `22-6,12:30-14`; empty is all day. Ignored while a disk is
    above `diskUsageWarnThreshold`. Not a Java key."""
    compactionMaxOutstandingRequests: int = Field(100000, gt=0)
    """Entries compacted between flushes."""
    entryLocationCompactionInterval: int = -1
    """Seconds between full compactions of the location index; -1 disables them."""
    useTransactionalCompaction: bool = False
    """Make compaction crash-safe."""
    useTargetEntryLogSizeForGc: bool = False
    """Measure a log's live fraction against `logSizeLimit`, so that small logs are merged."""

    # security
    allowUnauthenticatedAccess: bool = False
    """Let servers listen beyond loopback without authentication, so that anyone who reaches them can read and delete
    all data. It applies to bookies, HTTP servers, brokers and consoles, and turns no protection off. Not a Java key."""
    bookieAuthProviderFactoryClass: str | None = None
    """Authentication provider for incoming connections: `SASLBookieAuthProviderFactory` or `BookieAuthZFactory`, with
    or without the Java package, or your own `module:Class`."""
    authorizedRoles: StringList | None = None
    """Client certificate roles that `BookieAuthZFactory` accepts."""
    saslJaasBookieSectionName: str = "Bookie"
    """JAAS section with the bookie's users or keytab."""
    saslJaasClientAllowedIds: str = ".*bookkeeper.*"
    """Regular expression that a SASL user name or Kerberos principal must match in full."""
    tlsRequired: bool | None = None
    """Refuse plaintext clients. Default: if TLS is configured. With false, TLS and its client certificates are
    optional, as in Java. Not a Java key."""
    handshakeTimeoutMs: int = Field(10000, gt=0)
    """Close a connection that has not completed TLS and authentication within this time. Not a Java key."""
    maxPendingHandshakes: int = Field(512, gt=0)
    """Maximum incomplete handshakes. Above it, the oldest of the address with the most is closed. Not a Java key."""

    # statistics and HTTP
    statsProviderClass: str | None = None
    """Any value enables the standalone Prometheus endpoint, unless `httpServerEnabled` serves the metrics."""
    prometheusStatsHttpEnable: bool = True
    """If false, do not start the standalone Prometheus endpoint."""
    prometheusStatsHttpAddress: str = "0.0.0.0"
    """Listen address of that endpoint, with the same default as `httpServerHost`. Beyond loopback, the tokens and TLS
    settings of the HTTP API apply."""
    prometheusStatsHttpPort: int = Field(8000, ge=0, le=65535)
    """Port of that endpoint."""
    prometheusStatsLatencyRolloverSeconds: int = Field(60, gt=0)
    """Window over which latency quantiles are computed."""
    exposeDefaultJVMMetrics: bool = True
    """Publish process metrics, such as CPU time and memory."""
    httpServerEnabled: bool = False
    """Serve the HTTP admin API and `/metrics`."""
    httpServerPort: int = Field(8080, ge=0, le=65535)
    """Port of the HTTP server."""
    httpServerHost: str = "0.0.0.0"
    """Listen address of the HTTP server; `0.0.0.0` is all IPv4 and IPv6 addresses. If the bookie listens on a loopback
    address, that is the default."""
    httpServerAllowedHosts: str = ""
    """Comma-separated host names that browsers may use to reach the HTTP API, besides IP addresses, localhost and the
    names of this host; `*` allows all. Not a Java key."""
    httpServerTlsEnable: bool = False
    """Serve HTTPS instead of HTTP."""
    httpServerKeyStorePath: str | None = None
    """Private key and certificate chain for HTTPS, as JKS, PKCS12 or PEM."""
    httpServerKeyStorePassword: str | None = Field(None, repr=False)
    """Password of that key store."""
    httpServerKeyStorePasswordPath: str | None = None
    """File that contains that password. Not a Java key."""
    httpServerCertificatePath: str | None = None
    """PEM certificate chain, if the key store contains only the key. Not a Java key."""
    httpServerTrustStorePath: str | None = None
    """Authorities trusted to sign the certificates of HTTPS peers, as JKS, PKCS12 or PEM."""
    httpServerTrustStorePassword: str | None = Field(None, repr=False)
    """Password of that trust store."""
    httpServerTrustStorePasswordPath: str | None = None
    """File that contains that password. Not a Java key."""
    httpServerTlsClientAuthentication: bool = True
    """With HTTPS, require a client certificate for everything except probes. Not a Java key."""
    httpServerAdminTokenPath: str | None = None
    """File of bearer tokens, one per line, that may use the whole HTTP API. Not a Java key."""
    httpServerReadOnlyTokenPath: str | None = None
    """File of bearer tokens, one per line, that may use metrics, the console and requests that change nothing. Not a
    Java key."""

    # autorecovery
    autoRecoveryDaemonEnabled: bool | None = None
    """Run autorecovery in the bookie's process. Default: unless Java's autorecovery runs, or the address is Pulsar's
    `metadata-store:`. Java's default is false."""
    auditorPeriodicCheckInterval: int = 604800
    """Seconds between checks that read sample entries of all ledgers; 0 disables them."""
    auditorPeriodicBookieCheckInterval: int = 86400
    """Seconds between periodic audits for lost bookies; 0 disables them."""
    auditorPeriodicPlacementPolicyCheckInterval: int = 0
    """Seconds between placement policy checks; 0 disables them."""
    auditorReplicasCheckInterval: int = 0
    """Seconds between checks of the entry lists that bookies report; 0 disables them."""
    auditorLedgerVerificationPercentage: int = Field(0, ge=0, le=100)
    """Percentage of a fragment's entries checked besides the first and last."""
    auditorMaxNumberOfConcurrentOpenLedgerOperations: int = Field(500, gt=0)
    """Ledgers that the auditor checks concurrently."""
    auditorAcquireConcurrentOpenLedgerOperationsTimeOutMSec: int = Field(120000, gt=0)
    """Timeout for waiting at that limit."""
    inFlightReadEntryNumInLedgerChecker: int = -1
    """Maximum reads in flight per bookie in a ledger check; -1 is the upper limit, 512."""
    lostBookieRecoveryDelay: int = Field(0, ge=0)
    """Seconds before a missing bookie's data is re-replicated. Initial value only: change it with `shell
    lostbookierecoverydelay`."""
    bookieRestartGracePeriodSec: int = Field(60, ge=0)
    """Seconds that autorecovery waits for a cleanly stopped bookie before it moves its data. The default does not apply
    if `lostBookieRecoveryDelay` is set."""
    publishMachinesAsRacks: bool = False
    """The auditor stores the machine of each bookie as its rack for Pulsar, unless an operator has set locations. Not a
    Java key."""
    nearlyFullRebalanceIntervalSec: int = Field(3600, ge=0)
    """How often the auditor looks for bookies above `diskUsageWarnThreshold`, and rebalances if others have room; 0
    disables this."""
    underreplicatedLedgerRecoveryGracePeriod: int = 0
    """Seconds after which the placement check reports an under-replicated ledger as overdue; 0 disables this."""
    repairedPlacementPolicyNotAdheringBookieEnabled: bool = False
    """Move replicas of closed ledgers that violate the placement policy."""
    openLedgerRereplicationGracePeriod: int = 30000
    """Time in ms that a writer gets to replace a lost bookie before its ledger is fenced."""
    lockReleaseOfFailedLedgerGracePeriod: int = 300000
    """Maximum backoff in ms before a ledger whose repair failed is retried."""
    rwRereplicateBackoffMs: int = Field(5000, gt=0)
    """Pause of a replication worker after a metadata store failure."""
    rwLedgersAtOnce: int = Field(4, gt=0, le=100)
    """Ledgers that a replication worker repairs concurrently. Not a Java key."""
    rereplicationEntryBatchSize: int = Field(10, gt=0)
    """Entries in the first batch of a copy; later batches adapt."""
    replicationRateByBytes: int = -1
    """Maximum bytes re-replicated per second and process; with -1, `replicationTimeShare` applies."""
    replicationTimeShare: float = Field(1.0, gt=0, le=1)
    """Fraction of the time that a worker spends copying when `replicationRateByBytes` is unset; 1 is fastest. Not a
    Java key."""
    demoteSlowMachines: bool = True
    """Let autorecovery demote a machine that most others find slow, so that it leads nothing and repairs nothing. Needs
    `machineId`. Set it alike on all machines. Not a Java key."""

    _of_clients: dict[str, Any] = PrivateAttr(default_factory=dict)
    """What was given for clients, as it was given."""

    def client_settings(self) -> ClientConfiguration:
        """The client settings from the same sources. Raises `ConfigurationError`."""
        return ClientConfiguration.from_mapping(self._of_clients, source="client settings")

    def system_client_settings(self) -> ClientConfiguration:
        """The same for autorecovery and self-repair, which have their own JAAS section."""
        return self.client_settings().model_copy(update={"clientRole": "system"})

    @classmethod
    def from_mapping(cls, values: Mapping[str, Any], *, source: str = "configuration") -> Self:
        """Build from keys and values. Raises `ConfigurationError` naming each bad key."""
        given = dict(values)
        if given.get("bookieId") == "":
            raise ConfigurationError(f"{source}: bookieId is empty: give the bookie a name, or remove the line")
        alias = given.pop("journalDirectory", None)
        if alias and not given.get("journalDirectories"):
            given["journalDirectories"] = [alias]
        settings = super().from_mapping(given, source=source)
        settings._of_clients.update({key: given[key] for key in ClientConfiguration.model_fields if key in given})
        settings._of_clients["allocatorPoolingPolicy"] = settings.allocatorPoolingPolicy  # the process is ours
        return settings

    @classmethod
    def known_keys(cls) -> Iterable[str]:
        """Also the client's keys: the clients inside a bookie's process read the same file."""
        return [*cls.model_fields, *ClientConfiguration.model_fields]


class ClientConfiguration(StoreSettings):
    """A client's settings (spec client §15)."""

    allocatorPoolingPolicy: Literal["PooledDirect", "UnpooledHeap"] = "UnpooledHeap"
    """The client library leaves the allocator alone unless this is `PooledDirect`. Commands use the bookie's
    default."""
    enableBookieAddressTracking: bool = True
    """Watch ZooKeeper for changes of bookie addresses."""
    storeSystemTimeAsLedgerCreationTime: bool = False
    """Store the client's clock as a ledger's creation time."""
    enableDigestTypeAutodetection: bool = True
    """Open ledgers with the digest type in their metadata. If false, requesting another type fails."""
    protocol: str = Field("auto", pattern="^(auto|v2|v3)$")
    """Wire protocol: `v2`, `v3`, or `auto` to choose per operation. Not a Java key."""
    useV2WireProtocol: bool = False
    """If true, overrides `protocol` with `v2`."""
    nettyMaxFrameSizeBytes: int = Field(5242880, ge=1024)
    """Maximum protocol frame size, which limits the entry size. Use the same value on clients and bookies."""
    numChannelsPerBookie: int = Field(1, gt=0)
    """Connections per bookie and protocol version."""
    clientConnectTimeoutMillis: int = Field(10000, gt=0)
    """Timeout for connecting to a bookie."""
    clientTcpNoDelay: bool = True
    """Set TCP_NODELAY on connections."""
    clientSockKeepalive: bool = True
    """Enable TCP keepalive."""
    clientSendBufferSize: int | None = Field(None, ge=0)
    """SO_SNDBUF in bytes. Default: the system's."""
    clientReceiveBufferSize: int | None = Field(None, ge=0)
    """SO_RCVBUF in bytes. Default: the system's."""
    clientTcpUserTimeoutMillis: int | None = Field(None, ge=0)
    """TCP_USER_TIMEOUT: how long sent data may stay unacknowledged."""
    tcpKeepIdle: int | None = None
    """Idle seconds before the first keepalive probe."""
    tcpKeepIntvl: int | None = None
    """Seconds between keepalive probes."""
    tcpKeepCnt: int | None = None
    """Failed probes before a connection is dropped."""
    clientWriteBufferLowWaterMark: int = Field(393216, gt=0)
    """Unsent bytes on a connection below which backpressure ends."""
    clientWriteBufferHighWaterMark: int = Field(524288, gt=0)
    """Unsent bytes on a connection above which backpressure starts."""
    maxOutstandingRequestsPerChannel: int = Field(100000, gt=0)
    """Maximum requests in flight per connection, adds excluded; more fail with TooManyRequests."""
    bookieAddressResolverEnabled: bool = True
    """Look up bookie addresses in the metadata store. If false, ids are parsed as `host:port`."""
    readTimeout: int = 5
    """Deprecated. The default of the add and read timeouts, in seconds."""
    addEntryTimeoutSec: float | None = None
    """Timeout of an add on one bookie. Default: `readTimeout`."""
    readEntryTimeoutSec: float | None = None
    """Timeout of a read on one bookie. Default: `readTimeout`."""
    addEntryQuorumTimeoutSec: float = -1
    """Time for an append to reach its ack quorum before the writer or recovery fails. With -1, a writer fails only
    after it has found no working bookies for 10 seconds."""
    timeoutMonitorIntervalSec: float | None = None
    """Interval between checks for timed-out requests. Default: derived from the timeouts."""
    getBookieInfoTimeoutSecs: float = 5
    """Timeout of a disk space request."""
    metadataTimeoutSec: float = 60
    """Timeout of one metadata operation; 0 is unlimited. Not a Java key."""
    speculativeReadTimeout: int = 2000
    """Delay in ms before a slow read is also sent to another replica; 0 disables this."""
    firstSpeculativeReadTimeout: int | None = None
    """Delay in ms before the first speculative read. Default: `speculativeReadTimeout`."""
    maxSpeculativeReadTimeout: int | None = None
    """Maximum delay in ms between speculative reads. Default: `speculativeReadTimeout`."""
    speculativeReadTimeoutBackoffMultiplier: float = 2.0
    """Factor by which that delay grows."""
    firstSpeculativeReadLACTimeout: int = 1500
    """Delay in ms before a long poll is also sent to another bookie; 0 disables this."""
    maxSpeculativeReadLACTimeout: int = 5000
    """Maximum delay in ms between speculative long polls."""
    speculativeReadLACTimeoutBackoffMultiplier: float = 2.0
    """Factor by which that delay grows."""
    reorderReadSequenceEnabled: bool = True
    """Try slow and unavailable bookies last when reading."""
    stickyReadSEnabled: bool = False
    """Read a ledger from one bookie if its ensemble size equals its write quorum. The spelling is Java's."""
    readEntriesWindow: int = Field(1024, gt=0)
    """Maximum entries in flight per range read."""
    readEntriesWindowBytes: int = Field(4 << 20, gt=0)
    """Maximum bytes in flight per range read, estimated from earlier entries."""
    tailRetryLimit: int = Field(10, ge=0)
    """Consecutive failed polls before tailing fails."""
    pushExtensionEnabled: bool = True
    """Let bookies push entries to tailing readers, send them each LAC that a reader waits for at once, and batch
    explicit LACs. Bookies without this extension are polled in any case. Not a Java key."""
    enableBookieFailureTracking: bool = True
    """Remember slow bookies for read ordering."""
    bookieFailureHistoryExpirationMSec: int = Field(60000, ge=0)
    """How long a slow bookie is tried last."""
    bookieHealthCheckEnabled: bool = False
    """Quarantine bookies with many errors: new ensembles avoid them if possible."""
    bookieHealthCheckIntervalSeconds: float = Field(60, gt=0)
    """Interval over which errors are counted."""
    bookieErrorThresholdPerInterval: int = Field(100, gt=0)
    """Errors per interval that trigger quarantine."""
    bookieQuarantineTimeSeconds: float = Field(1800, ge=0)
    """Duration of a quarantine."""
    bookieQuarantineRatio: float = Field(1.0, ge=0, le=1)
    """Probability that this client quarantines a bookie at the threshold."""
    bookieConnectionErrorQuarantineEnabled: bool = False
    """Count connection errors toward quarantine."""
    batchReadEnabled: bool = True
    """Read several entries per request where possible."""
    recoveryReadBatchSize: int = Field(1, gt=0)
    """Entries in the first read of ledger recovery; later batches grow."""
    delayEnsembleChange: bool = False
    """Replace a failed bookie only if the ack quorum needs it or the bookie is read-only."""
    machineId: str | None = None
    """The `machineId` of the bookies on the client's machine, if it has any. Its writers' verdicts then count towards
    the demotion of a slow machine, and its broker steps aside while it is demoted. Nodes set it. Not a Java key."""
    slowBookieLagSec: float = Field(2, ge=0)
    """How far a bookie may fall behind the rest of its ensemble before writers mark their ledgers for repair, and
    replace it or stop waiting for it. With 0, writers slow down to its pace and give up no copy. Not a Java key."""
    maxNumEnsembleChanges: int = 2**31 - 1
    """Maximum ensemble changes before a writer fails."""
    opportunisticStriping: bool = False
    """If bookies are scarce, shrink a new ensemble, at most to the write quorum."""
    explicitLacInterval: int = Field(300, ge=0)
    """Idle time in ms before a writer publishes its LAC, so that readers see the last entry within twice this time; 0
    disables this."""
    throttle: int = Field(0, ge=0)
    """Maximum appends per second and writer; 0 is unlimited."""
    maxPendingAddBytes: int = Field(64 << 20, gt=0)
    """Maximum bytes per writer that await a response from any bookie; further appends wait."""
    maxPendingAddEntries: int = Field(50000, gt=0)
    """Maximum entries per writer that await a response from any bookie."""
    disabledEnsembleChangeResendMillis: int = Field(500, gt=0)
    """Pause before a failed bookie is retried while ensemble changes are disabled."""
    enforceMinNumFaultDomainsForWrite: bool = False
    """Complete an append only when its acknowledgements span the minimum number of racks or zones."""

    # placement
    ensemblePlacementPolicy: str = "org.apache.bookkeeper.client.RackawareEnsemblePlacementPolicy"
    """Placement policy: a Java class name, with or without its package, or your own `module:Class`."""
    reppDnsResolverClass: str = "org.apache.bookkeeper.net.ScriptBasedMapping"
    """Resolver of bookie locations: `ScriptBasedMapping`, Pulsar's `BookieRackAffinityMapping`, or `module:Class`."""
    networkTopologyScriptFileName: str | None = None
    """Script that prints a location, such as `/rack1`, for each IP address argument."""
    networkTopologyScriptNumberArgs: int = Field(100, gt=0)
    """Maximum addresses per run of the script."""
    networkTopologyScriptTimeoutMillis: int = Field(10000, gt=0)
    """Timeout of one run of the script. Not a Java key."""
    networkTopologyStabilizePeriodSeconds: float = Field(0, ge=0)
    """How long an unregistered bookie remains a fallback for placement."""
    ignoreLocalNodeInPlacementPolicy: bool = False
    """Ignore the client's own location in placement."""
    useHostnameResolveLocalNodePlacementPolicy: bool = False
    """Resolve the client's location by host name instead of IP address."""
    isolationBookieGroups: str = ""
    """Comma-separated bookie groups for ledgers whose metadata names none. A key of Pulsar's."""
    secondaryIsolationBookieGroups: str = ""
    """Groups for the same ledgers when `isolationBookieGroups` have too few bookies. A key of Pulsar's."""
    allowCopiesOnOneHost: bool = False
    """Allow two bookies of one host in an ensemble. A bookie with a custom `bookieId` or a loopback address counts as a
    separate host. Not a Java key."""
    minNumRacksPerWriteQuorum: int = Field(2, gt=0)
    """Racks that each write quorum should span."""
    enforceMinNumRacksPerWriteQuorum: bool = False
    """Fail placement instead of using fewer racks."""
    reppRegionsToWrite: RegionList | None = None
    """Regions that the region-aware policy uses, separated by `;` or `,`. Default: all."""
    reppMinimumRegionsForDurability: int | None = Field(None, ge=0)
    """Regions that must hold an acknowledged entry. Default: 2 with `reppRegionsToWrite`, else 0."""
    reppEnableDurabilityEnforcementInReplace: bool = True
    """Also enforce that minimum when replacing a bookie."""
    minNumZonesPerWriteQuorum: int = Field(2, gt=0)
    """Zones that each write quorum must span."""
    desiredNumZonesPerWriteQuorum: int = Field(3, gt=0)
    """Zones that each write quorum should span."""
    enforceStrictZoneawarePlacement: bool = True
    """Enforce the zone rules. If false, the zone-aware policy picks bookies at random."""
    diskWeightBasedPlacementEnabled: bool = False
    """Weight the choice of bookies by free disk space."""
    bookieMaxMultipleForWeightBasedPlacement: float = Field(3, ge=0)
    """Maximum weight of a bookie, as a multiple of the median."""
    getBookieInfoIntervalSeconds: float = Field(86400, gt=0)
    """Interval between polls of free disk space."""
    getBookieInfoRetryIntervalSeconds: float = Field(60, gt=0)
    """Delay before a failed poll is retried."""
    readReorderThresholdPendingRequests: int = Field(0, ge=0)
    """Pending requests at which reads prefer a less busy bookie; 0 disables this."""
    ensembleRandomReadReordering: bool = False
    """Read from equally ranked bookies in random order."""

    # security
    tlsHostnameVerificationEnabled: bool = True
    """Require a bookie's certificate to name the host or IP address that it advertises. Java's default is false."""
    clientKeyStore: str | None = None
    """Overrides `tlsKeyStore` for clients, including those inside a bookie."""
    clientKeyStorePasswordPath: str | None = None
    """Overrides `tlsKeyStorePasswordPath` for clients."""
    clientTrustStore: str | None = None
    """Overrides `tlsTrustStore` for clients."""
    clientTrustStorePasswordPath: str | None = None
    """Overrides `tlsTrustStorePasswordPath` for clients."""
    clientAuthProviderFactoryClass: str | None = None
    """Authentication provider for connections to bookies: `SASLClientProviderFactory`, with or without the Java
    package, or your own `module:Class`."""
    clientRole: Literal["standard", "system"] = "standard"
    """`system` logs in with the auditor's JAAS section. Autorecovery and self-repair set it themselves."""
    saslJaasClientSectionName: str = "BookKeeper"
    """JAAS section with the client's credentials."""
    saslJaasAuditorSectionName: str = "Auditor"
    """JAAS section for `clientRole=system`. If the file lacks it, the client's section is used."""
    saslServiceName: str | None = None
    """Kerberos service name of the bookies. Default: `-Dbookkeeper.sasl.servicename` in `BOOKIE_EXTRA_OPTS`, else
    `bookkeeper`. Not a Java key."""
