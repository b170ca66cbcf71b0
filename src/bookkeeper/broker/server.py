"""The broker: its parts, its listeners, and the order of startup and shutdown."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack
from functools import partial
from types import TracebackType
from typing import Self

from .. import Namespace
from ..runtime import TaskScope
from ..security.exposure import ALL_INTERFACES
from ..security.tls import TlsContext
from ..topics.archive_cursors import ArchiveCursors
from ..topics.members import Endpoint
from ..topics.transactions.following import NoticeFollower
from .aborts import AbortWorker
from .access.authorizer import Authorizer
from .access.quotas import StoredQuotas
from .access.sasl import StoredUsers, Users
from .apis.acls import AclApis
from .apis.consumer_groups import ConsumerGroupApis
from .apis.fetch import FetchApi
from .apis.fetch_sessions import FetchSessions
from .apis.groups import GroupApis
from .apis.offsets import OffsetApis
from .apis.produce import ProducerApis
from .apis.quotas import QuotaApis
from .apis.storage import StorageApis
from .apis.topics import AdminApis
from .apis.transactions import TransactionApis
from .apis.users import UserApis
from .clients.accounts import REVIEW_SECONDS, Accounts
from .clients.scheduler import Scheduler
from .cluster.bucket import BucketView
from .cluster.membership import Membership
from .cluster.producer_ids import ProducerIds
from .cluster.view import Cluster
from .config import BrokerConfiguration, Listener, check_listeners
from .disk_space import CHECK_SECONDS, DiskSpace
from .errors import StartConflictError
from .groups.coordinator import Coordinators
from .health import Health
from .memory import RESERVED_SHARE, Pool, TailCache
from .network.connection import Connection
from .network.messages import VERSIONS, snake_case
from .network.service import Handler, Service
from .partitions.cleaner import Cleaner
from .partitions.registry import Partitions
from .partitions.retention import Retention
from .partitions.shared import Shared
from .partitions.slow_reads import SLOW_SHARE
from .partitions.tiering import Tiering
from .partitions.waiting import BLOCKED_SHARE
from .principals import MappingRules
from .repeating import repeat
from .segment_limit import LIMIT_SECONDS, SegmentLimit
from .stats import Traffic

log = logging.getLogger(__name__)

RESERVED_FILES = 256
"""File descriptors for the bookies, the metadata store and offloaded files."""

TURN_SECONDS = 3.0

DRAIN_SECONDS = 1.0
"""How long the last responses may take before connections are ended."""


class Broker:
    """Serves the streams of a namespace to Kafka clients. An async context manager.

        config = BrokerConfiguration.from_mapping({"listeners": "PLAINTEXT://127.0.0.1:0"})
        async with Broker(namespace, config) as broker:
            print(broker.bootstrap_servers)

    It keeps no local state. Brokers of the same namespace share its partitions and groups. The namespace must stay open
    until the broker has stopped. The constructor reads the TLS and SASL files, and raises `ConfigurationError`.
    """

    def __init__(self, namespace: Namespace, config: BrokerConfiguration | None = None) -> None:
        self.config = config = config or BrokerConfiguration()
        self.runtime = runtime = namespace.context.runtime
        self._gate = namespace.context.gate
        self._formats = namespace.context.formats
        self.authorizer = Authorizer(namespace, config)
        self.quotas = StoredQuotas(namespace)
        self.cluster = Cluster(namespace, self._cluster_changed)
        self._membership = Membership(namespace, self.cluster, config, enforces_acls=self.authorizer.enabled)
        self.cache = TailCache(config.tail_cache_bytes)
        producing = Pool(config.queued_max_request_bytes, RESERVED_SHARE)
        sending = Pool(config.queued_max_response_bytes, RESERVED_SHARE)
        self._notices = NoticeFollower(namespace)
        shared = Shared(
            runtime=runtime,
            namespace=namespace,
            config=config,
            cluster=self.cluster,
            bucket=BucketView(namespace.client),
            producer_ids=ProducerIds(namespace),
            cache=self.cache,
            archives=ArchiveCursors(),
            responses=sending,
            slow_reads=Pool(int(sending.limit * SLOW_SHARE)),
            blocked_batches=Pool(int(producing.limit * BLOCKED_SHARE)),
            notices=self._notices,
            scheduler=Scheduler(runtime.now),
        )
        self.partitions = Partitions(shared)
        self._retention = Retention(shared, self.partitions)
        self._tiering = Tiering(shared, self.partitions)
        self._segment_limit = SegmentLimit(shared, self.partitions)
        self.cleaner = Cleaner(shared, self.partitions)
        self.coordinators = Coordinators(shared)
        self._health = Health(shared, self.partitions, self.coordinators)
        self._aborts = AbortWorker(shared, self.partitions, self.coordinators)
        self.traffic = Traffic()
        self._disks = DiskSpace(namespace.client, lambda: producing.used, lambda: len(self.cluster.brokers))
        producers = ProducerApis(shared, self.partitions, producing, self.traffic, self._disks)
        self.fetch_sessions = FetchSessions(runtime)
        fetches = FetchApi(shared, self.partitions, self.fetch_sessions, self.traffic)
        logs = OffsetApis(shared, self.partitions), StorageApis(shared, self.partitions)
        self._stored_users = StoredUsers(namespace)
        access = AclApis(self.authorizer), UserApis(self._stored_users), QuotaApis(self.quotas)
        groups = GroupApis(shared, self.coordinators), ConsumerGroupApis(shared, self.coordinators)
        coordinated = *groups, TransactionApis(shared, self.coordinators, self.partitions)
        tasks = TaskScope(runtime, "broker")
        uses_sasl = any(listener.sasl for listener in config.bound())
        files_for_connections = max(runtime.open_files_limit() - RESERVED_FILES, RESERVED_FILES)
        self.service = Service(
            runtime=runtime,
            config=config,
            tasks=tasks,
            handlers=_handlers(producers, fetches, *logs, AdminApis(shared, tasks), *coordinated, *access),
            produce=producers.produce,
            receiving=Pool(config.queued_max_request_bytes),
            producing=producing,
            sending=sending,
            accounts=Accounts(runtime.now),
            scheduler=shared.scheduler,
            quotas=self.quotas,
            authorizer=self.authorizer,
            mapping_rules=MappingRules(config.ssl_principal_mapping_rules),
            tls=TlsContext(config.tls_options(), server=True) if config.ssl_keystore_location else None,
            users=Users(runtime, config.sasl_users_file, self._stored_users) if uses_sasl else None,
            max_connections=min(config.max_connections, files_for_connections),
        )
        self.endpoints: dict[str, Endpoint] = {}
        """The advertised address of each listener, once the broker has started."""
        self._listeners = AsyncExitStack()

    @property
    def bootstrap_servers(self) -> str:
        """The advertised `HOST:PORT` of the broker's first listener, for a client's `bootstrap.servers`."""
        return str(next(iter(self.endpoints.values())))

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    async def start(self) -> None:
        """Listen and join the cluster. Raises the errors of the metadata store, and `ConfigurationError`, also if the
        broker would serve other machines without authentication, or would ignore the namespace's ACLs, or if the
        cluster needs `metadata upgrade`."""
        check_listeners(self.config)
        self.service.tasks.spawn(self.service.scheduler.grant_turns(), name="turns")
        try:
            await self._formats.require_current()
            self._gate.stops_readers = True
            await self._gate.check()
            self._shut_out_if_restored()
            await self.authorizer.start()
            if self.service.users and not (await self._stored_users.refresh() or self.config.sasl_users_file):
                log.warning("there are no SASL users, so no client can log in: see `bookkeeper user set`")
            for listener in self.config.bound():
                await self._listen(listener)
            await self._membership.start(self.endpoints)
        except BaseException:
            await self.stop()
            raise
        self.service.tasks.spawn(repeat("watching the ACLs", self.authorizer.follow, 0.01), name="ACLs")
        if self.service.users:
            self.service.tasks.spawn(repeat("watching the users", self._stored_users.follow, 0.01), name="users")
        self.service.tasks.spawn(repeat("watching the quotas", self.quotas.follow, 0.01), name="quotas")
        self.service.tasks.spawn(repeat("checking the disks", self._disks.check, CHECK_SECONDS), name="disks")
        self.service.tasks.spawn(repeat("following a restore", self._follow_restore, 1.0), name="restore")
        self.partitions.start()
        self._retention.start()
        self._tiering.start()
        self.service.tasks.spawn(repeat("limiting segments", self._segment_limit.update, LIMIT_SECONDS), name="limit")
        self.cleaner.start()
        self._health.start()
        self._aborts.start()
        self.service.tasks.spawn(repeat("checking connections", self._check_connections, 1.0), name="deadlines")
        self.service.tasks.spawn(repeat("expiring fetch sessions", self.fetch_sessions.expire, 10.0), name="sessions")
        reviews = repeat("reviewing the clients' accounts", self.service.accounts.review, REVIEW_SECONDS)
        self.service.tasks.spawn(reviews, name="accounts")
        log.info("broker %d serves %s", self.cluster.node_id, ", ".join(map(str, self.endpoints.values())))

    async def stop(self) -> None:
        """Hand the partitions and groups over, send the last responses, and close the connections. Idempotent."""
        await self._listeners.aclose()
        await self._aborts.close()
        await self._membership.stop()
        background = self._health, self._retention, self._tiering, self.cleaner
        parts = *background, self.partitions, self.coordinators, self._notices
        await asyncio.gather(*(each.close() for each in parts))
        for connection in list(self.service.connections):
            connection.close()
        await self._until_connections_end()
        for connection in list(self.service.connections):
            connection.abort()
        await self._until_connections_end()
        await self.service.tasks.close()

    async def _until_connections_end(self) -> None:
        deadline = self.runtime.now() + DRAIN_SECONDS
        while self.service.connections and self.runtime.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    def _shut_out_if_restored(self) -> None:
        if self._gate.pending and (self.authorizer.enabled or self.service.users):
            self.service.awaits_revocations = True
            for connection in list(self.service.connections):
                connection.abort()

    async def _follow_restore(self) -> None:
        """Roll a restored store forward, and admit clients once this broker has the resulting ACLs and users."""
        self._shut_out_if_restored()
        await self._gate.follow()
        if self.service.awaits_revocations and not self._gate.pending:
            await self.authorizer.refresh()
            await self._stored_users.refresh()
            self.service.awaits_revocations = False

    async def _listen(self, listener: Listener) -> None:
        wildcard = listener.host in ALL_INTERFACES
        try:
            factory = partial(Connection, self.service, listener)
            socket = await self.runtime.network.listen(None if wildcard else listener.host, listener.port, factory)
        except OSError as error:
            raise StartConflictError(
                f"cannot listen on {Endpoint(listener.host, listener.port)} ({error.strerror or error}): choose "
                "another address or port"
            ) from error
        self._listeners.push_async_callback(socket.close)
        advertised = self.config.advertised().get(listener.name, listener._replace(host="") if wildcard else listener)
        self.endpoints[listener.name] = Endpoint(
            advertised.host or self.runtime.hostname(), advertised.port or socket.port
        )

    def _cluster_changed(self) -> None:
        self.partitions.cluster_changed()
        self.coordinators.cluster_changed()
        self.traffic.keep_only(self.cluster.topics)

    async def _check_connections(self) -> None:
        """Enforce the connections' deadlines, and send the clients away if the registration stays lost.

        A broker that receives no packets cannot refuse requests. Its clients would wait for their own timeout, or for
        TCP's next retransmission, long after the partitions have moved. If its host has vanished, the other brokers
        make their producers refresh the metadata. They take turns, so that a producer keeps one working connection.
        """
        cluster = self.cluster
        turn = TURN_SECONDS * (sum(each < cluster.node_id for each in cluster.brokers) % 2)
        failed_over_at = self._membership.failovers.latest_at
        if self.runtime.now() >= failed_over_at + turn:
            self.service.failed_over_at = failed_over_at
        now, lost_at = self.runtime.now(), self.cluster.lost_at
        for connection in list(self.service.connections):
            connection.check_deadlines(now)
            if lost_at is not None and now - lost_at > DRAIN_SECONDS:
                connection.reset_if_older(lost_at)


def _handlers(*apis: object) -> dict[str, Handler]:
    """Map each API to its handler: the method that has the API's name in snake case."""
    return {
        name: getattr(each, snake_case(name)) for name in VERSIONS for each in apis if hasattr(each, snake_case(name))
    }
