"""The connections and defaults that all streams of a namespace share. Internal: applications use `Namespace`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from ..client.client import BookKeeper
from ..errors import Unsupported
from ..metadata.cluster_state.backup_status import request_backup
from ..metadata.transactions import TreeTransaction, transact
from ..metadata.tree import RecordTree
from ..runtime.tasks import overlapped
from .archive.allowed import AllowedArchives
from .catalog.locks import LogLock
from .catalog.receipts import Receipts
from .catalog.streams import Logs
from .change_receipts import DecisionReceipts
from .format_check import FormatCheck
from .formats.label import Decision
from .ledgers import Replication, StreamLedgers
from .namespaces.federation import Federation
from .policies.quorums import MinQuorums, min_quorums_in
from .restore_gate import GateClosed, RestoreGate, RollForward
from .retention.offloaded import OffloadIndex
from .retention.policies import StreamPolicy, decode_policy
from .settings import SettingsRecord, StreamSettings
from .shared_reads import SharedReads
from .transactions.notices import Notices

T = TypeVar("T")


class NamespaceContext:
    """An open namespace's metadata store, ledger client and runtime."""

    def __init__(
        self,
        client: BookKeeper,
        tree: RecordTree,
        path: str,
        replication: Replication | None,
        client_id: str | None,
        federated: bool,
        roll_forward: RollForward | None = None,
    ) -> None:
        self.client = client
        self.runtime = client.context.runtime
        in_cluster_store = tree is client.context.driver.tree
        self.tree = tree = SharedReads(tree, self.runtime)
        self.gate = RestoreGate(client, tree if in_cluster_store else client.context.driver.tree, path, roll_forward)
        self.path = path
        self.formats = FormatCheck(client, tree, path)
        self.logs = Logs(tree, path)
        self.federation = Federation(tree, path) if federated else None
        self.ledgers = StreamLedgers(client, replication or Replication())
        self.defaults = SettingsRecord(tree, path)
        self.archives = AllowedArchives(tree, path)
        self.notices = Notices(tree, path)
        self.decisions = DecisionReceipts(client, path, self.default_receipts)
        self._uses_stored_replication = replication is None
        self._client_id = client_id or self.runtime.hostname()

    async def transact(
        self,
        function: Callable[[TreeTransaction], Awaitable[T]],
        *,
        receipt: Callable[[T], Awaitable[Decision | None]] | None = None,
        then: Callable[[T], Awaitable[object]] | None = None,
    ) -> T:
        """Run a transaction (`metadata.transactions`) once a restored store was rolled forward, and return its result.

        If that result is not empty, it is passed to `receipt`, whose decision is stored, and only after that to `then`.
        """

        try:
            result = await transact(self.tree, lambda tx: overlapped(self.gate.require_open(), function(tx)))
        except GateClosed:
            await self.gate.enter()
            result = await transact(self.tree, function)
        async with self.decisions.pending() as pending:
            if result and receipt is not None:
                pending.open()
                if (decision := await receipt(result)) is not None:
                    await pending.store(decision)
            if result and then is not None:
                await then(result)
        return result

    def settings(self, name: str) -> StreamSettings:
        """Return access to the policy and schema of a stream, which need not exist."""
        return StreamSettings(self.tree, self.logs, name, self.check_writable)

    def offloads(self, name: str) -> OffloadIndex:
        """Return the index of a stream's offloaded segments. Raises `InvalidStreamNameError`."""
        return OffloadIndex(self.tree, self.logs.paths(name))

    async def start_archive_list(self) -> None:
        """Give a namespace of an earlier release its list of archives, unless it is read-only."""
        if self.federation is None:
            await self.archives.start_list()

    async def allow_archive(self, address: str) -> None:
        """Add an archive to the list, and ask for a backup, because no receipt restores it."""
        self.check_writable()
        await self.archives.add(address)
        await request_backup(self.client.context.driver.unwrapped, self.runtime.wall_ms())

    async def disallow_archive(self, address: str) -> None:
        """Like `allow_archive`, to remove one."""
        self.check_writable()
        await self.archives.remove(address)
        await request_backup(self.client.context.driver.unwrapped, self.runtime.wall_ms())

    def check_writable(self) -> None:
        """Raise `Unsupported` if the namespace is federated, and therefore read-only."""
        if self.federation is not None:
            raise Unsupported(f"namespace {self.path} is federated: its streams are read-only for this client")

    async def locate(self, name: str) -> Logs:
        """Return the sub-namespace that holds a stream if federation lists one, and otherwise the root namespace."""
        found = None if self.federation is None else await self.federation.home(name)
        return found or self.logs

    def new_lock(self, directory: str, role: str = "") -> LogLock:
        """Return a lock that is not yet acquired, and that will name this client as its owner, followed by `role`."""
        return LogLock(self.tree, self.runtime, directory, self._client_id + role)

    async def writer_of(self, name: str) -> str | None:
        """Return the client id that holds a stream's write lock, or None. The stream may be missing or half renamed."""
        return await self.new_lock(self.logs.paths(name).lock).owner()

    def ledgers_for(self, policy: StreamPolicy, minimum: MinQuorums | None = None) -> StreamLedgers:
        """Return a ledger factory for a stream's policy. Quorums passed to `open_namespace` take precedence, but not
        over the `minimum` of a topic."""
        replication = self.ledgers.replication
        if self._uses_stored_replication:
            replication = policy.applied_to(replication)
        if minimum is not None:
            replication = minimum.applied_to(replication)
        custom_metadata = policy.placement.metadata() if policy.placement else {}
        return self.ledgers.like(replication, custom_metadata)

    def receipts(self, policy: StreamPolicy) -> Receipts:
        """Return the namespace's receipts. New ones are replicated like the segments of a stream with this policy."""
        return Receipts(self.client, self.tree, self.path, self.ledgers_for(policy))

    async def default_receipts(self) -> Receipts:
        """Return the receipts, with the replication of the namespace's default policy."""
        return self.receipts(await self.defaults.own_policy())

    async def ledgers_of(self, name: str) -> StreamLedgers:
        """Return the ledger factory for a stream's new segments."""
        settings = await self.settings(name).effective()
        return self.ledgers_for(decode_policy(settings, name), min_quorums_in(settings))
