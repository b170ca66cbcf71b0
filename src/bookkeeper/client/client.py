"""The client: create, open, delete and list ledgers (spec client §3, §10.1, §12, §14.1).

    async with bookkeeper.connect("zk://zk1:2181/ledgers") as bk:
        async with bk.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=2, password=b"s") as ledger:
            entry_id = await ledger.append(b"hello")
        async with bk.open_ledger(ledger.id, password=b"s") as reader:
            async for entry in reader:
                print(entry.id, entry.data)

One client serves any number of ledgers. Everything it opens shares its session with the metadata store and its
connections to bookies, and stops working when the client closes. The ledgers of its open writers then stay open until
they are recovered (§12.7).

A ledger is written once, by the writer that created it. After a restart a program creates another ledger; the old one,
if it was left open, is ended by `recover_ledger`. docs/develop/ledgers.md shows how.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Generator, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from types import TracebackType
from typing import Any, NamedTuple, Self, TypeVar

from ..config import ClientConfiguration
from ..errors import (
    BKError,
    BookieUnavailableError,
    BookKeeperError,
    ClientClosedError,
    DigestMismatchError,
    IllegalOpError,
    IncorrectParameterError,
    LedgerExistError,
    LedgerRecoveryError,
    MetadataError,
    MetadataVersionError,
    NotEnoughBookiesError,
    ReadError,
    RequestTimeoutError,
    SecurityError,
    UnauthorizedError,
    from_code,
)
from ..metadata import configured_service_uri, open_driver
from ..metadata.api import ANY, MetadataDriver, Mode, Versioned
from ..metadata.ledger_metadata import CURRENT_FORMAT_VERSION, LedgerMetadata
from ..protocol.availability import Availability, decode_availability
from ..protocol.digest import Digest, digest_for, master_key
from ..protocol.messages import (
    FREE_SPACE,
    TOTAL_CAPACITY,
    GetBookieInfoRequest,
    GetBookieInfoResponse,
    GetListOfEntriesRequest,
    GetListOfEntriesResponse,
    Request,
    Response,
)
from ..runtime import Runtime, TaskScope
from ..runtime.real import RealRuntime
from ..runtime.shielding import shielded
from ..security.profiles import ProfilePath, settings_of
from ..types import MAX_LEDGER_ID, BookieId, DigestType, LedgerState, Quorums, WriteFlag
from .adds.last_copies import finish_copies
from .arguments import (
    LedgerShape,
    check_digest,
    check_integer,
    check_ledger_id,
    check_new_ledger_id,
    check_password,
    check_write_flags,
    custom_metadata_of,
)
from .context import ClientContext, SlowBookie
from .deletion import fence_segment
from .opening import Opening
from .placement.absent import AbsentBookies
from .placement.free_space import FreeSpace
from .placement.groups import groups_of
from .placement.placement import EnsemblePlacement
from .placement.quarantine import Quarantine
from .reader import LedgerReader
from .recovery import recover_ledger
from .slow_bookies import SlowBookies
from .stats import ClientStats
from .store import ClientStore, OwnerLoop
from .wire.pool import ConnectionPool
from .wire.results import OK, default_code, from_metadata_error, operation_of, result_code
from .writer import LedgerAdvWriter, LedgerWriter

log = logging.getLogger(__name__)

RESERVED = "bookkeeper.reserved"
"""The custom metadata key that marks a ledger made by `reserve_ledger`. `claim_ledger` removes the key."""

TOKEN_FORMAT = 3
"""The lowest ledger metadata version that supports `claim_ledger`. A claim stores a random token, so that concurrent
claims of one ledger can be told apart."""


class BookieInfo(NamedTuple):
    """Disk space of a bookie, in bytes, over all its ledger directories."""

    total: int
    """The capacity in bytes of the file systems that hold the ledger directories."""
    free: int
    """Free space on those file systems."""


T = TypeVar("T")
W = TypeVar("W", LedgerWriter, LedgerAdvWriter)


def connect(
    uri: str | None = None,
    *,
    profile: ProfilePath | None = None,
    config: ClientConfiguration | None = None,
    runtime: Runtime | None = None,
    driver: MetadataDriver | None = None,
) -> BookKeeper:
    """Create a client for the cluster whose metadata store is at `uri`.

    Use `async with bookkeeper.connect(...) as bk`, or await the result and call `close` later. The call itself does no
    network I/O.

    - `uri`: for example `zk://host:2181/ledgers` or `sqlite:///path/meta.db`. Defaults to `config.metadataServiceUri`.
    - `profile`: a file from `bookkeeper profile create`, which supplies the URI and replaces `config`.
    - `config`: client settings, such as timeouts, limits and placement.
    - `runtime`: clock, network and disk. Tests pass a simulated one.
    - `driver`: an unopened metadata driver to use instead of `uri`.

    Raises `ConfigurationError` for an invalid URI or an unsupported setting. Connecting raises `MetadataStoreError` if
    the store fails or does not respond within `metadataTimeoutSec`; call `connect` again to retry.
    """
    runtime = runtime if runtime is not None else RealRuntime()
    config = settings_of(ClientConfiguration, profile, config)
    name = uri if uri is not None else "(given as a driver)"
    if config.allocatorPoolingPolicy == "PooledDirect" and "allocatorPoolingPolicy" in config.model_fields_set:
        runtime.keep_freed_memory()
    if driver is None:
        name = uri if uri is not None else configured_service_uri(config)
        driver = open_driver(name, runtime, config)
    return BookKeeper(runtime, config, driver, name)


class BookKeeper:
    """A client that creates, opens, lists and deletes ledgers. Create one with `connect`.

    Operations raise `ClientClosedError` after `close`, and `MetadataStoreError` if the metadata store fails.
    """

    def __init__(
        self, runtime: Runtime, config: ClientConfiguration, driver: MetadataDriver, store: str = "(unnamed)"
    ) -> None:
        """Create an unconnected client that uses `driver`. `store` names the metadata store in error messages."""
        self._runtime = runtime
        self._config = config
        self._store_name = store
        self._owner_loop = OwnerLoop()
        self._driver = ClientStore(runtime, driver, self._owner_loop, store, config.metadataTimeoutSec)
        self._tasks = TaskScope(runtime, "client")
        stats = ClientStats()
        self._quarantine = Quarantine(runtime, config, driver.flags.health_check_enabled)
        self._bookies = ConnectionPool(runtime, config, self._driver.discovery, on_failure=self._quarantine.failed)
        slow: dict[BookieId, SlowBookie] = {}
        failed_handshake = self._bookies.failed_handshake_recently
        self._placement = EnsemblePlacement(
            runtime,
            config,
            self._driver.discovery,
            stats=stats,
            quarantined=self._quarantine,
            avoided=lambda bookie: bookie in slow or failed_handshake(bookie),
            pending=self._bookies.pending,
            tree=self._driver.tree,
            recorded_machines=self._driver.recorded_machines,
        )
        self._absent = AbsentBookies(runtime, self._driver.discovery, self._driver.ledgers)
        self.context = ClientContext(
            runtime=runtime,
            config=config,
            driver=self._driver,
            bookies=self._bookies,
            placement=self._placement,
            tasks=self._tasks,
            stats=stats,
            send_scheduler=self._bookies.send_scheduler,
            owner_loop=self._owner_loop,
            slow_bookies=slow,
        )
        """The connections and settings shared with this client's readers and writers. For use within this package."""
        self._slow = SlowBookies(self.context, self._bookies)
        self._connected = False
        self._closing: asyncio.Task[None] | None = None

    # --- life ---

    def __await__(self) -> Generator[Any, None, Self]:
        return self._connect().__await__()

    async def __aenter__(self) -> Self:
        return await self._connect()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def _connect(self) -> Self:
        if self._connected:
            raise IllegalOpError("the client is connected already")
        self._connected = True
        self._owner_loop.bind()
        try:
            await self._driver.open()
            await self._placement.start(self._tasks)
            self._bookies.start(await self._driver.instance_id() or "")
            self._tasks.spawn(self._follow_addresses(), name="addresses of bookies")
            if self._config.bookieHealthCheckEnabled:
                self._tasks.spawn(self._quarantine.run(), name="bookie health check")
            if self._config.diskWeightBasedPlacementEnabled:
                self._weigh_bookies()
        except BaseException as error:
            await self.close()
            if isinstance(error, MetadataError):
                raise from_metadata_error(error) from error
            raise
        return self

    async def _follow_addresses(self) -> None:
        """Watch the writable bookies, and close stale connections to any that comes back at a new address."""
        watcher = self._placement.bookies
        known = watcher.writable
        while True:
            await watcher.changed(known)
            before, known = known, watcher.writable
            for bookie in sorted(set(known) - set(before)):
                await self._bookies.drop_if_moved(bookie)

    def _weigh_bookies(self) -> None:
        async def free(bookie: BookieId) -> int | None:
            space = await self.bookie_space(bookie)
            return None if space is None else space.free

        free_space = FreeSpace(self._runtime, self._config, self._placement.bookies, free)
        self._placement.draw.free_space = free_space.known
        self._tasks.spawn(free_space.run(), name="free space of bookies")

    async def close(self) -> None:
        """Close the connections and the metadata session. Idempotent.

        Requests in flight fail with `ClientClosedError`. The ledgers of open writers stay open until they are
        recovered. If this call is cancelled, closing continues in the background; call it again to wait.

        If a bookie has yet to store its copies of a closed ledger's entries, this waits for up to five seconds, and
        then marks the ledger for repair.
        """
        self._owner_loop.check()
        self.context.closed = True
        if self._closing is None or self._closing.cancelled():
            self._closing = self._runtime.spawn(self._end(), name="close of the client")
        await shielded(self._closing)

    async def _end(self) -> None:
        """Close every component, even if an earlier one fails to close."""
        self._driver.end_calls()
        self.context.stop_idle_writers()
        async with AsyncExitStack() as stack:
            for component in (self._driver, self._tasks, self._bookies):
                stack.push_async_callback(component.close)
            self._slow.close()
            await finish_copies(self.context, self._bookies)

    def __repr__(self) -> str:
        state = "closed" if self.context.closed else "connected" if self._connected else "not connected"
        return f"<BookKeeper of {self._store_name}: {state}>"

    @property
    def service_uri(self) -> str:
        """The URI of the metadata store, or a placeholder if `connect` was given only a driver."""
        return self._store_name

    def _check_open(self) -> None:
        self._owner_loop.check()
        if self.context.closed:
            raise ClientClosedError
        if not self._connected:
            raise IllegalOpError("the client is not connected: use `async with bookkeeper.connect(...)`, or await it")

    async def _metadata(self, operation: Awaitable[T], ledger_id: int | None = None) -> T:
        """Await a metadata operation, raising its errors as `BKError`s, or `ClientClosedError` if the client closed."""
        try:
            result = await operation
        except MetadataError as error:
            raise self._as_client_error(error, ledger_id) from error
        if self.context.closed:
            raise ClientClosedError(ledger_id=ledger_id)
        return result

    def _as_client_error(self, error: MetadataError, ledger_id: int | None) -> BKError:
        if self.context.closed:
            return ClientClosedError(ledger_id=ledger_id)
        return from_metadata_error(error, ledger_id)

    # --- creating ---

    def create_ledger(
        self,
        *,
        ensemble_size: int = 3,
        write_quorum: int = 2,
        ack_quorum: int = 2,
        password: bytes = b"",
        digest: DigestType = DigestType.CRC32C,
        custom_metadata: Mapping[str, bytes] | None = None,
        write_flags: WriteFlag = WriteFlag.NONE,
        allow_degraded: bool = False,
    ) -> Opening[LedgerWriter]:
        """Create a ledger and return its writer.

        - `ensemble_size`: the number of bookies that store the ledger. Above `write_quorum`, entries are striped.
        - `write_quorum`: the number of copies of each entry.
        - `ack_quorum`: the number of copies that must be on disk before an append completes. Acknowledged entries
          survive the loss of `ack_quorum - 1` bookies. With 1, recovery needs a response from every bookie of a write
          set.
        - `password`: required to open the ledger. Stored in plain text in the metadata store.
        - `digest`: the checksum that readers verify; see `DigestType`.
        - `custom_metadata`: application values to store in the ledger's metadata.
        - `write_flags`: with `DEFERRED_SYNC`, appends complete before they are on disk. Entries become durable and
          readable only through `force`.
        - `allow_degraded`: if too few bookies are writable, complete the ensemble with bookies that are down or
          read-only, provided that the others can acknowledge and recover every entry: 3/3/2 then needs two. The ledger
          is marked as under-replicated until the missing copies are restored. Not available with `DEFERRED_SYNC`.

        Raises `IncorrectParameterError` unless `ensemble_size >= write_quorum >= ack_quorum >= 1`,
        `NotEnoughBookiesError` if too few bookies are writable, and `LedgerIdOverflowError`. If the call is cancelled,
        the client tries to delete the ledger that it created.
        """

        async def create() -> LedgerWriter:
            check_write_flags(write_flags)
            custom = custom_metadata_of(custom_metadata)
            quorums = Quorums(ensemble_size, write_quorum, ack_quorum)
            shape = LedgerShape(quorums, password, digest, custom, allow_degraded)
            return await self._create_writer(LedgerWriter, shape, None, write_flags)

        return Opening(create(), "BookKeeper.create_ledger")

    def create_ledger_adv(
        self,
        *,
        ledger_id: int | None = None,
        ensemble_size: int = 3,
        write_quorum: int = 2,
        ack_quorum: int = 2,
        password: bytes = b"",
        digest: DigestType = DigestType.CRC32C,
        custom_metadata: Mapping[str, bytes] | None = None,
        write_flags: WriteFlag = WriteFlag.NONE,
        allow_degraded: bool = False,
    ) -> Opening[LedgerAdvWriter]:
        """Create a ledger whose entry ids are chosen by the caller.

        - `ledger_id`: 0 to 2**63 - 1. By default, the next free id.

        Other arguments and errors are those of `create_ledger`. Raises `LedgerExistError` if `ledger_id` is taken.
        """

        async def create() -> LedgerAdvWriter:
            check_new_ledger_id(ledger_id)
            check_write_flags(write_flags)
            custom = custom_metadata_of(custom_metadata)
            quorums = Quorums(ensemble_size, write_quorum, ack_quorum)
            shape = LedgerShape(quorums, password, digest, custom, allow_degraded)
            return await self._create_writer(LedgerAdvWriter, shape, ledger_id, write_flags)

        return Opening(create(), "BookKeeper.create_ledger_adv")

    async def reserve_ledger(
        self,
        *,
        ensemble_size: int = 3,
        write_quorum: int = 2,
        ack_quorum: int = 2,
        password: bytes = b"",
        digest: DigestType = DigestType.CRC32C,
        custom_metadata: Mapping[str, bytes] | None = None,
    ) -> int:
        """Create a ledger without a writer and return its id. A client can later become its writer with `claim_ledger`.

        Arguments and errors are those of `create_ledger`. Raises `IncorrectParameterError` if `ledgerMetadataVersion`
        is 1 or 2, because those formats cannot store a claim.
        """
        if 0 <= self._config.ledgerMetadataVersion < TOKEN_FORMAT:
            raise IncorrectParameterError(
                f"reserving a ledger needs ledgerMetadataVersion {TOKEN_FORMAT} or newer: older formats have no "
                "field for the claim token"
            )
        custom = {**custom_metadata_of(custom_metadata), RESERVED: b"1"}
        shape = LedgerShape(Quorums(ensemble_size, write_quorum, ack_quorum), password, digest, custom)
        return (await self._create(shape, None)).value.ledger_id

    def claim_ledger(
        self, ledger_id: int, *, password: bytes = b"", write_flags: WriteFlag = WriteFlag.NONE
    ) -> Opening[LedgerWriter]:
        """Become the writer of a ledger that `reserve_ledger` created without one. Only one such call per ledger ever
        succeeds.

        - `ledger_id`: the result of `reserve_ledger`.
        - `password`: the password given to `reserve_ledger`.
        - `write_flags`: see `create_ledger`.

        Raises `NoSuchLedgerOnMetadataError`, `UnauthorizedError`, or `IllegalOpError` if the ledger is already claimed
        or was never reserved.
        """

        async def claim() -> LedgerWriter:
            check_password(password)
            check_write_flags(write_flags)
            self._check_open()
            stored = await self.get_versioned_metadata(ledger_id)
            digest, key = self._keys(stored.value, password, None)
            custom = dict(stored.value.custom_metadata)
            if stored.value.state is not LedgerState.OPEN or custom.pop(RESERVED, None) is None:
                raise IllegalOpError("the ledger is not reserved: it has, or had, a writer", ledger_id=ledger_id)
            if stored.value.format_version < TOKEN_FORMAT:
                raise IllegalOpError("the ledger's metadata format cannot store a claim", ledger_id=ledger_id)
            token = self._runtime.random("ledger-claim").randrange(1, MAX_LEDGER_ID)
            claimed = replace(stored.value, custom_metadata=custom, ctoken=token)
            try:
                mine = await self._metadata(self._driver.ledgers.write(ledger_id, claimed, stored.version), ledger_id)
            except MetadataVersionError as error:
                raise IllegalOpError("another client claimed the ledger first", ledger_id=ledger_id) from error
            return LedgerWriter(self.context, mine, digest, key, write_flags=write_flags)

        return Opening(claim(), "BookKeeper.claim_ledger")

    async def _create_writer(self, kind: type[W], shape: LedgerShape, ledger_id: int | None, flags: WriteFlag) -> W:
        if shape.allow_degraded and flags & WriteFlag.DEFERRED_SYNC:
            raise IncorrectParameterError("allow_degraded cannot be used with DEFERRED_SYNC: force needs every bookie")
        metadata = await self._create(shape, ledger_id)
        writer = kind(self.context, metadata, *shape.keys(), write_flags=flags)
        if shape.high_priority:
            writer._high_priority = True
        if self._may_degrade(shape):
            writer._expect_absent_bookies()
        return writer

    def _may_degrade(self, shape: LedgerShape) -> bool:
        """A writer skips a bookie only after it has tried an ensemble change, so those must be enabled."""
        changes = self._config.maxNumEnsembleChanges > 0 and not self.context.ensemble_change_disabled
        return shape.allow_degraded and changes and shape.quorums.write_quorum > shape.quorums.ack_quorum

    async def _create(self, shape: LedgerShape, ledger_id: int | None) -> Versioned[LedgerMetadata]:
        shape.check()
        self._check_open()
        if self._config.ledgerMetadataVersion == 1 and groups_of(shape.custom_metadata):
            raise IncorrectParameterError("bookie groups need ledgerMetadataVersion 2 or newer, which can store them")
        try:
            ensemble = self._choose_ensemble(shape)
        except NotEnoughBookiesError:
            if not await self._metadata(self.context.placement.refresh()) and not self._may_degrade(shape):
                raise
            ensemble = await self._choose_again(shape)
        config = self._config
        version = config.ledgerMetadataVersion
        while True:
            wanted = ledger_id if ledger_id is not None else await self._metadata(self._driver.ids.allocate())
            metadata = LedgerMetadata(
                wanted,
                len(ensemble),
                shape.quorums.write_quorum,
                shape.quorums.ack_quorum,
                {0: tuple(ensemble)},
                digest_type=shape.digest,
                password=shape.password,
                ctime=self._runtime.wall_ms() if config.storeSystemTimeAsLedgerCreationTime else -1,
                store_ctime=config.storeSystemTimeAsLedgerCreationTime,
                custom_metadata=shape.custom_metadata,
                format_version=version if 1 <= version <= CURRENT_FORMAT_VERSION else CURRENT_FORMAT_VERSION,
            )
            try:
                return await self._register(wanted, metadata)
            except LedgerExistError:
                if ledger_id is not None:
                    raise
                # Another client chose this id before the allocator came to it.

    async def _register(self, ledger_id: int, metadata: LedgerMetadata) -> Versioned[LedgerMetadata]:
        """Store a new ledger's metadata. If the caller is cancelled meanwhile, delete the ledger in the background."""
        try:
            creating = self._driver.ledgers.start_create(ledger_id, metadata)
            try:
                outcome = await shielded(creating)
            except asyncio.CancelledError:
                if not self.context.closed:
                    self._tasks.spawn(self._remove_orphan(ledger_id, creating), name=f"removal of ledger {ledger_id}")
                raise
        except MetadataError as error:
            raise self._as_client_error(error, ledger_id) from error
        if self.context.closed:
            raise ClientClosedError(ledger_id=ledger_id)
        return outcome

    async def _remove_orphan(self, ledger_id: int, creating: asyncio.Future[Versioned[LedgerMetadata]]) -> None:
        """Clean up after a cancelled `create_ledger`: delete the new ledger, unless it was modified meanwhile."""
        try:
            outcome = await creating
        except MetadataError:
            return
        try:
            await self._driver.ledgers.remove(ledger_id, outcome.version)
        except MetadataError as error:
            log.warning("creation of ledger %d was cancelled, but deleting it failed: %s", ledger_id, error)

    async def _choose_again(self, shape: LedgerShape) -> list[BookieId]:
        """Choose an ensemble from an up-to-date list of bookies, with absent ones as the last resort."""
        placement, quorums = self._placement.high_priority if shape.high_priority else self._placement, shape.quorums
        absent: list[BookieId] = []
        if self._may_degrade(shape):
            absent = await self._metadata(self._absent.ranked(placement.writable, placement.bookies.readonly))
            await self._metadata(placement.locate(absent))
        try:
            return self._choose_ensemble(shape)
        except NotEnoughBookiesError:
            if self._config.opportunisticStriping:
                quorums = quorums._replace(ensemble_size=quorums.write_quorum)
            if (ensemble := placement.degraded_ensemble(quorums, shape.custom_metadata, absent)) is None:
                raise
            return ensemble

    def _choose_ensemble(self, shape: LedgerShape) -> list[BookieId]:
        quorums = shape.quorums
        while True:
            try:
                return self.context.placement_for(shape.high_priority).new_ensemble(quorums, shape.custom_metadata)
            except NotEnoughBookiesError:
                if not self._config.opportunisticStriping or quorums.ensemble_size <= quorums.write_quorum:
                    raise
                quorums = quorums._replace(ensemble_size=quorums.ensemble_size - 1)

    # --- opening ---

    def open_ledger(
        self,
        ledger_id: int,
        *,
        password: bytes = b"",
        digest: DigestType | None = None,
        recover: bool = False,
        keep_update_metadata: bool = False,
    ) -> Opening[LedgerReader]:
        """Open a ledger for reading. Its writer is not affected unless `recover` is set.

        An open ledger is readable up to the last add confirmed (LAC) known to the bookies, which may lag behind the
        writer. Use `LedgerReader.tail` or `read_last_add_confirmed` to see later entries.

        - `password`: the ledger's password.
        - `digest`: needed only for old metadata that records no digest type.
        - `recover`: fence the writer and close the ledger first; see `recover_ledger`.
        - `keep_update_metadata`: watch the metadata of a closed ledger, instead of reloading it after a failed read.

        Raises `NoSuchLedgerOnMetadataError`, `UnauthorizedError` for a wrong password, `DigestMismatchError`,
        `ReadError` or `RequestTimeoutError`. Recovery may raise `LedgerRecoveryError` and can be retried.
        """

        async def open_it() -> LedgerReader:
            check_password(password)
            if digest is not None:
                check_digest(digest)
            metadata = await self.get_versioned_metadata(ledger_id)
            digest_, key = self._keys(metadata.value, password, digest)
            return await self._open(metadata, digest_, key, recover, keep_update_metadata)

        return Opening(open_it(), "BookKeeper.open_ledger")

    def recover_ledger(
        self,
        ledger_id: int,
        *,
        password: bytes = b"",
        digest: DigestType | None = None,
        keep_update_metadata: bool = False,
    ) -> Opening[LedgerReader]:
        """Fence the ledger's writer, close the ledger and open it for reading.

        The closed ledger contains every acknowledged entry. If the writer is still running, its next append fails. A
        ledger that is already closed is only opened.

        Finding the last entry needs responses from `write_quorum - ack_quorum + 1` bookies of each write set; otherwise
        this raises `LedgerRecoveryError` and can be retried. Arguments and other errors are those of `open_ledger`.
        """
        return self.open_ledger(
            ledger_id, password=password, digest=digest, recover=True, keep_update_metadata=keep_update_metadata
        )

    def open_ledger_as_admin(
        self, ledger_id: int, *, recover: bool = False, keep_update_metadata: bool = False
    ) -> Opening[LedgerReader]:
        """Open a ledger with the password and digest type stored in its metadata.

        Intended for repair and administration tools. Arguments and errors are those of `open_ledger`.
        """

        async def open_it() -> LedgerReader:
            metadata = await self.get_versioned_metadata(ledger_id)
            password = metadata.value.password or b""
            digest_, key = self._keys(metadata.value, password, metadata.value.digest_type)
            return await self._open(metadata, digest_, key, recover, keep_update_metadata)

        return Opening(open_it(), "BookKeeper.open_ledger_as_admin")

    def _keys(self, metadata: LedgerMetadata, password: bytes, digest: DigestType | None) -> tuple[Digest, bytes]:
        """Check the password, and return the ledger's digest and master key."""
        stored = metadata.digest_type
        if metadata.password is not None:
            if password != metadata.password:
                raise UnauthorizedError("wrong password", ledger_id=metadata.ledger_id)
            if not self._config.enableDigestTypeAutodetection and digest is not None and digest is not stored:
                raise DigestMismatchError(f"the ledger's digest type is {stored}", ledger_id=metadata.ledger_id)
        # The oldest records have no digest type, so assume BookKeeper's default.
        return digest_for(stored or digest or DigestType.CRC32, password), master_key(password)

    async def _open(
        self, metadata: Versioned[LedgerMetadata], digest: Digest, key: bytes, recover: bool, follow: bool
    ) -> LedgerReader:
        if recover and not metadata.value.closed:
            metadata = await self._recover(metadata, digest, key)
        elif not metadata.value.closed:  # a stale record would hide the end of a ledger that is closed by now
            metadata = await self.get_versioned_metadata(metadata.value.ledger_id, fresh=True)
        reader = LedgerReader(self.context, metadata, digest, key)
        try:
            if follow or not reader.closed:
                reader._follow_metadata()
            if not reader.closed:
                await reader.read_last_add_confirmed()
            if self.context.closed:
                raise ClientClosedError(ledger_id=reader.id)
        except BaseException as error:  # including cancellation
            await reader.close()
            if isinstance(error, BKError) and not isinstance(error, RequestTimeoutError | ClientClosedError):
                raise ReadError(f"cannot read the last add confirmed: {error}", ledger_id=reader.id) from error
            raise
        return reader

    async def _recover(
        self, metadata: Versioned[LedgerMetadata], digest: Digest, key: bytes
    ) -> Versioned[LedgerMetadata]:
        ledger_id = metadata.value.ledger_id
        try:
            return await recover_ledger(self.context, metadata, digest, key)
        except (UnauthorizedError, RequestTimeoutError, ClientClosedError):
            raise
        except BookKeeperError as error:
            if self.context.closed:
                raise ClientClosedError(ledger_id=ledger_id) from error
            raise LedgerRecoveryError(f"recovery failed: {error}", ledger_id=ledger_id) from error

    # --- ledgers ---

    async def delete_ledger(self, ledger_id: int, *, ignore_stream: bool = False) -> None:
        """Delete a ledger, if it exists. Bookies reclaim its space at a later garbage collection.

        Open handles may keep working until then.

        - `ignore_stream`: also delete a ledger of a stream, which loses its records. The stream's writer is fenced.

        Raises `UnsafeOperationError` for such a ledger otherwise, and `IncorrectParameterError` for a negative id.
        """
        check_integer("the ledger id", ledger_id)
        if ledger_id < 0:
            raise IncorrectParameterError(f"{ledger_id} is not a valid ledger id")
        self._check_open()
        await self._metadata(fence_segment(self.context, ledger_id, refuse=not ignore_stream), ledger_id)
        await self._metadata(self._driver.ledgers.remove(ledger_id, ANY), ledger_id)

    async def list_ledgers(self) -> AsyncGenerator[int, None]:
        """Iterate over all ledger ids in ascending order.

        Ledgers created or deleted during the iteration may or may not be included.
        """
        self._check_open()
        try:
            async for bucket in self._driver.ledgers.ranges():
                for ledger_id in bucket.ids:
                    yield ledger_id
        except MetadataError as error:
            raise self._as_client_error(error, None) from error

    async def get_ledger_metadata(self, ledger_id: int, *, fresh: bool = False) -> LedgerMetadata:
        """Return a ledger's metadata without opening the ledger.

        With `fresh`, the result reflects every completed change, even if the metadata server in use lags. Raises
        `NoSuchLedgerOnMetadataError`.
        """
        return (await self.get_versioned_metadata(ledger_id, fresh=fresh)).value

    async def get_versioned_metadata(self, ledger_id: int, *, fresh: bool = False) -> Versioned[LedgerMetadata]:
        """Like `get_ledger_metadata`, but include the version in the store."""
        check_ledger_id(ledger_id)
        self._check_open()
        return await self._metadata(self._driver.ledgers.read(ledger_id, fresh=fresh), ledger_id)

    async def is_closed(self, ledger_id: int) -> bool:
        """Return whether the ledger is closed. Raises `NoSuchLedgerOnMetadataError`."""
        return (await self.get_ledger_metadata(ledger_id, fresh=True)).closed

    # --- bookies ---

    async def writable_bookies(self) -> set[BookieId]:
        """Return the bookies that are registered as writable."""
        self._check_open()
        return set((await self._metadata(self._driver.discovery.list(Mode.WRITABLE))).value)

    async def readonly_bookies(self) -> set[BookieId]:
        """Return the bookies that are registered as read-only."""
        self._check_open()
        return set((await self._metadata(self._driver.discovery.list(Mode.READ_ONLY))).value)

    async def all_bookies(self) -> set[BookieId]:
        """Return all bookies of the cluster, including stopped ones."""
        self._check_open()
        return set((await self._metadata(self._driver.discovery.list_all())).value)

    async def bookie_info(self) -> dict[BookieId, BookieInfo]:
        """Return the disk space of each registered bookie that responds."""
        running = sorted(await self.writable_bookies() | await self.readonly_bookies())
        answers = await asyncio.gather(*map(self.bookie_space, running))
        return {bookie: info for bookie, info in zip(running, answers, strict=True) if info is not None}

    async def bookie_space(self, bookie: BookieId) -> BookieInfo | None:
        """Return the disk space of one bookie, or None if it does not respond."""
        try:
            return await self.check_bookie(bookie)
        except ClientClosedError:
            raise
        except BKError:
            return None

    async def check_bookie(self, bookie: BookieId) -> BookieInfo:
        """Return a bookie's total and free disk space. Unlike `bookie_space`, which returns None, this raises an error
        if the request fails.

        Raises `SecurityError` if TLS or authentication fails, and other `BKError`s if the bookie does not respond.
        """
        try:
            response = await self._ask(bookie, GetBookieInfoRequest(TOTAL_CAPACITY | FREE_SPACE))
        except UnauthorizedError:
            raise SecurityError("the bookie requires TLS or authentication", bookie=bookie) from None
        except BookieUnavailableError:
            if cause := self._bookies.handshake_failure([bookie]):
                raise SecurityError(cause, bookie=bookie) from None
            raise
        assert isinstance(response, GetBookieInfoResponse)
        return BookieInfo(response.total_disk_capacity or 0, response.free_disk_space or 0)

    async def list_entries_of(self, ledger_id: int, bookie: BookieId) -> Availability:
        """Return the ids of the ledger's entries that one bookie stores.

        Raises `NoSuchLedgerError` if the bookie does not have the ledger.
        """
        self._check_open()
        response = await self._ask(bookie, GetListOfEntriesRequest(ledger_id))
        assert isinstance(response, GetListOfEntriesResponse)
        return decode_availability(response.availability or b"")

    async def _ask(self, bookie: BookieId, request: Request) -> Response:
        """Send a request to a bookie and return its response. Raises a `BKError` for an error status."""
        response = await self._bookies.request(bookie, request)
        code = result_code(response.status, default_code(operation_of(request)))
        if code != OK:
            raise from_code(code, ledger_id=getattr(request, "ledger_id", None), bookie=bookie)
        return response

    async def metadata_service_available(self) -> bool:
        """Return whether the metadata store responds."""
        self._owner_loop.check()
        return not self.context.closed and self._connected and await self._driver.is_available()
