"""Decodes the traffic of every bookie, and records what each bookie has acknowledged and fenced.

To stay independent of the bookie under test, it shares only the codecs. It checks these rules (spec safety §1.4):

- PI-11: after responding to a fencing request, a bookie acknowledges no normal add to that ledger.
- PI-12: the same holds after it has reported an entry as missing to a fencing read.
- Every add response matches an add that was sent on the same connection.
- PI-21: a push or a LAC notice covers only entries that are durable on an ack quorum (with `quorums`).
- Frames of the push extension appear only after the bookie has agreed to it.

Other checkers compare this record with a restarted bookie's disk (`durability`) and with ledger metadata (`quorums`).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from bookkeeper.errors import ProtocolError
from bookkeeper.protocol import push, v2, v3
from bookkeeper.protocol.availability import Availability, decode_availability
from bookkeeper.protocol.entry import LAC_HEADER
from bookkeeper.protocol.frames import FrameSplitter
from bookkeeper.protocol.messages import (
    AddRequest,
    AddResponse,
    AuthResponse,
    BatchReadResponse,
    Flags,
    ForceLedgerRequest,
    ForceLedgerResponse,
    GetListOfEntriesResponse,
    ReadRequest,
    ReadResponse,
    Request,
    Response,
    Status,
    WriteLacRequest,
    WriteLacResponse,
)
from bookkeeper.types import WriteFlag

from ..faults.plan import COPY_STORED
from ..world.network import SimulatedTransport
from .history import Violation

T = TypeVar("T")

MAX_FRAME = 64 << 20

PUSHED, NOTICED = "read: push", "wire: LAC notice"

_FENCED = (Status.EOK, Status.ENOENTRY, Status.ENOLEDGER)
_LAC = struct.Struct(">16xq")


@dataclass
class BookiePromises:
    """The entries, fences and LACs that one bookie has acknowledged, across all its restarts."""

    acked: dict[int, dict[int, None]] = field(default_factory=dict)
    """For each ledger, the ids of the acknowledged entries."""
    unforced: dict[int, dict[int, None]] = field(default_factory=dict)
    """For each ledger, the DEFERRED_SYNC entries that are acknowledged but not yet synced. A crash may lose them."""
    lost: dict[int, dict[int, None]] = field(default_factory=dict)
    """For each ledger, the ids of the acknowledged entries that an injected data loss may have destroyed."""
    versions: dict[tuple[int, int], dict[bytes, None]] = field(default_factory=dict)
    """For each (ledger id, entry id), all distinct entry bytes that clients have sent to this bookie."""
    copied_from: Sequence[BookiePromises] = ()
    """The peers from which this bookie may restore lost entries. Entries sent to them are valid on its disk too."""
    listed: dict[int, list[Availability]] = field(default_factory=dict)
    """For each ledger, the lists of entries that the bookie has sent since it lost data, which show its copies."""
    packed: dict[int, None] = field(default_factory=dict)
    """The ledgers whose fences were found packed since the bookie last lost data."""
    fenced: dict[int, None] = field(default_factory=dict)
    """The ledgers for which the bookie has responded to a fencing request."""
    unsaved: set[int] = field(default_factory=set)
    """The ledgers that were fenced when the bookie lost data, or could not save the fences of deleted ledgers."""
    explicit_lac: dict[int, int] = field(default_factory=dict)
    """For each ledger, the highest explicit LAC that this bookie has acknowledged."""
    surplus: set[int] = field(default_factory=set)
    """The ledgers whose entries the bookie has been free to drop, because they were closed and did not name it, or
    were uploaded."""

    def must_have(self, ledger_id: int) -> list[int]:
        """Return the ids of the ledger's entries that this bookie acknowledged as durable, less any injected losses."""
        if ledger_id in self.surplus:
            return []
        gone = {**self.unforced.get(ledger_id, {}), **self.lost.get(ledger_id, {})}
        return [entry_id for entry_id in self.acked.get(ledger_id, {}) if entry_id not in gone]

    def may_have(self, ledger_id: int, entry_id: int, entry: bytes) -> bool:
        """Whether these entry bytes were sent to the bookie, or to another bookie from which it may restore entries."""
        key = ledger_id, entry_id
        return any(entry in promises.versions.get(key, ()) for promises in (self, *self.copied_from))

    def lose(self, peers: Iterable[BookiePromises]) -> None:
        """Relax the checks after an injected data loss: the bookie may now lack entries that it has acknowledged, and
        may hold copies from `peers`."""
        self.copied_from = [promises for promises in peers if promises is not self]
        self.lost = {ledger_id: dict(entries) for ledger_id, entries in self.acked.items()}
        self.explicit_lac.clear()
        self.packed.clear()
        self.listed.clear()
        self.fences_unsaved()

    def fences_unsaved(self) -> None:
        self.unsaved.update(self.fenced, self.packed)

    def restarted(self, deleted: Callable[[int], bool]) -> None:
        """Stop expecting the `unsaved` fences of deleted ledgers, which the metadata cannot restore. All others must
        survive a restart (spec bookie-storage §2.7)."""
        for ledger_id in filter(deleted, self.unsaved):
            self.fenced.pop(ledger_id, None)
            self.packed.pop(ledger_id, None)

    def has(self, ledger_id: int, entry_id: int) -> bool:
        """Whether the bookie has acknowledged the entry."""
        return entry_id in self.acked.get(ledger_id, ())

    def keeps(self, ledger_id: int, entry_id: int) -> bool:
        """Whether the bookie has acknowledged the entry as durable."""
        return self.has(ledger_id, entry_id) and entry_id not in self.unforced.get(ledger_id, ())


@dataclass(slots=True)
class _Add:
    """The flags of an add in flight."""

    recovery: bool
    deferred: bool


class _Connection:
    """The requests in flight on one connection to a bookie."""

    def __init__(self, client: str, deferred: dict[int, list[int]]) -> None:
        self.client = client
        self.deferred = deferred
        """For each ledger, the DEFERRED_SYNC entries that the bookie has acknowledged since it started, on any
        connection. A force cannot sync older ones."""
        self.requests = FrameSplitter(MAX_FRAME)
        self.responses = FrameSplitter(MAX_FRAME)
        self.adds: dict[tuple[int, int], list[_Add]] = {}
        """For each (ledger id, entry id), the adds that await a response, in order of arrival."""
        self.fences: dict[tuple[int, int, int], int] = {}
        """The number of fencing reads in flight by (ledger id, entry id, transaction id). v2 transaction ids are 0."""
        self.plain_reads: dict[tuple[int, int, int], int] = {}
        """The number of non-fencing reads in flight for each (ledger id, entry id, transaction id)."""
        self.polls: set[int] = set()
        """Transaction ids of the long polls in flight."""
        self.forces: dict[int, list[int]] = {}
        """For each FORCE_LEDGER request, by transaction id, the entries it must sync: those acknowledged before it."""
        self.lacs: dict[int, int] = {}
        """The explicit LAC of each WRITE_LAC request, by transaction id."""
        self.pushes = False
        self.batches: dict[int, list[tuple[int, int]]] = {}
        """The ledger ids and LACs of each batch of explicit LACs, by its number."""
        self.subscriptions: dict[int, push.Subscribe] = {}


class WireTap:
    """Observes the simulated network's traffic, and records what each bookie has acknowledged and so must keep."""

    def __init__(
        self, bookies: list[str], sometimes: Callable[[str], None], fail: Callable[[BaseException], None]
    ) -> None:
        """Watch the traffic of `bookies`. `sometimes` counts named events for coverage. Violations of the protocol are
        passed to `fail`, because the code under test would catch a raised exception."""
        self._fail = fail
        self.promises = {name: BookiePromises() for name in bookies}
        self.unchecked_clients: dict[str, None] = {}
        """Machines whose traffic is ignored, because they send invalid requests on purpose."""
        self.on_refused: Callable[[str, int], None] | None = None
        """Called when an overloaded bookie refuses a read, with the bookie's name and the number of reads that
        well-behaved clients have pending on it."""
        self.on_lac: Callable[[int, int], None] | None = None
        """Called with the ledger id and the LAC of each add request, LAC notice and push."""
        self.confirmed: dict[int, int] = {}
        """For each ledger, the highest LAC that an entry has carried."""
        self.entry_listeners: list[Callable[[int, int, bytes], None]] = []
        """Called with the ledger id, entry id and bytes of each add request."""
        self.request_listeners: list[Callable[[str, Request], None]] = []
        self.response_listeners: list[Callable[[str, Response], None]] = []
        """Called with the bookie's name and each message."""
        self.on_trigger: Callable[[str, str, str], None] | None = None
        """Called with the name of each event that can trigger a planned fault, such as an acknowledged fence, and
        for a copy, the bookie and the client."""
        self._sometimes = sometimes
        self._connections: dict[SimulatedTransport, _Connection] = {}
        self._deferred: dict[int, dict[int, list[int]]] = {}  # by `id` of the process, which `_connections` keeps

    def kept_by(self, ledger_id: int, entry_id: int) -> int:
        """Count the bookies that have acknowledged an entry as durable."""
        return sum(promises.keeps(ledger_id, entry_id) for promises in self.promises.values())

    def _connection(self, transport: SimulatedTransport) -> _Connection | None:
        if not transport.accepted or transport.owner.machine.name not in self.promises:
            return None
        if transport.peer_machine in self.unchecked_clients:
            return None
        connection = self._connections.get(transport)
        if connection is None:
            deferred = self._deferred.setdefault(id(transport.owner), {})
            connection = self._connections[transport] = _Connection(transport.peer_machine, deferred)
        return connection

    # --- requests ---

    def received(self, transport: SimulatedTransport, data: bytes) -> None:
        connection = self._connection(transport)
        if connection is not None:
            codecs = v2.decode_request, v3.decode_request, push.decode_request
            self._decode(transport, connection, connection.requests, data, codecs, self._requested)

    def _requested(self, name: str, connection: _Connection, request: Request) -> None:
        promises = self.promises[name]
        for on_request in self.request_listeners:
            on_request(name, request)
        match request:
            case AddRequest():
                key = request.ledger_id, request.entry_id
                add = _Add(
                    bool(request.flags & Flags.RECOVERY_ADD), bool(request.write_flags & WriteFlag.DEFERRED_SYNC)
                )
                connection.adds.setdefault(key, []).append(add)
                promises.versions.setdefault(key, {})[request.entry] = None
                (lac,) = _LAC.unpack_from(request.entry)
                self.confirmed[request.ledger_id] = max(lac, self.confirmed.get(request.ledger_id, -1))
                for listener in self.entry_listeners:
                    listener(*key, request.entry)
                if self.on_lac is not None:
                    self.on_lac(request.ledger_id, lac)
            case ReadRequest():
                reads = connection.fences if request.flags & Flags.DO_FENCING else connection.plain_reads
                read = request.ledger_id, request.entry_id, request.txn_id
                reads[read] = reads.get(read, 0) + 1
                if request.previous_lac is not None:
                    connection.polls.add(request.txn_id)
            case ForceLedgerRequest():
                connection.forces[request.txn_id] = list(connection.deferred.get(request.ledger_id, ()))
            case WriteLacRequest():
                connection.lacs[request.txn_id] = request.lac
            case _:
                pass

    # --- responses ---

    def sent(self, transport: SimulatedTransport, data: bytes) -> None:
        connection = self._connection(transport)
        if connection is not None:
            codecs = v2.decode_response, v3.decode_response, push.decode_response
            self._decode(transport, connection, connection.responses, data, codecs, self._responded)

    def _decode(
        self,
        transport: SimulatedTransport,
        connection: _Connection,
        frames: FrameSplitter,
        data: bytes,
        codecs: tuple[Callable[[bytes], T], Callable[[bytes], T], Callable[[bytes], push.ToBookie | push.ToClient]],
        handle: Callable[[str, _Connection, T], None],
    ) -> None:
        """Decode the complete v2 or v3 frames in `data`, and pass each message to `handle`."""
        name = transport.owner.machine.name
        try:
            for body in frames.feed(data):
                if connection.pushes and push.is_extension(body):
                    self._extension(name, connection, codecs[2](body))
                else:
                    handle(name, connection, (codecs[0] if body[0] < 8 else codecs[1])(body))
        except ProtocolError as error:
            self._fail(Violation(f"{name}: a frame cannot be read: {error}"))
        except Violation as violation:
            self._fail(violation)

    def _responded(self, name: str, connection: _Connection, response: Response) -> None:
        for on_response in self.response_listeners:
            on_response(name, response)
        match response:
            case AddResponse():
                self._add_responded(name, connection, response)
            case ReadResponse():
                self._read_responded(name, connection, response)
            case BatchReadResponse() if response.status == Status.EOK:
                self._sometimes("read: striped batch" if response.striped else "read: batch")
            case GetListOfEntriesResponse() if response.availability and self.promises[name].copied_from:
                lists = self.promises[name].listed.setdefault(response.ledger_id, [])
                lists.append(decode_availability(response.availability))
            case ForceLedgerResponse():
                covered = connection.forces.pop(response.txn_id)
                if response.status == Status.EOK:
                    unforced = self.promises[name].unforced.get(response.ledger_id, {})
                    for entry_id in covered:
                        unforced.pop(entry_id, None)
                    self._sometimes("wire: forced")
                    self._trigger("force is acknowledged")
            case WriteLacResponse():
                self._lac_written(name, response.ledger_id, connection.lacs.pop(response.txn_id), response.status)
            case AuthResponse():
                connection.pushes |= bool(response.extensions)
            case _:
                pass

    def _lac_written(self, name: str, ledger_id: int, lac: int, status: int) -> None:
        if status == Status.EOK:
            known = self.promises[name].explicit_lac
            known[ledger_id] = max(lac, known.get(ledger_id, -1))
            self._sometimes("wire: explicit LAC acknowledged")

    def _extension(self, name: str, connection: _Connection, message: push.ToBookie | push.ToClient) -> None:
        match message:
            case push.WriteLacs():
                connection.batches[message.number] = [LAC_HEADER.unpack_from(body) for _, body in message.lacs]
            case push.LacsWritten():
                for lac, status in zip(connection.batches.pop(message.number), message.statuses, strict=True):
                    self._lac_written(name, *lac, status)
            case push.LacNotice() if self.on_lac is not None:
                self._sometimes(NOTICED)
                self.on_lac(message.ledger_id, message.lac)
            case push.Subscribe():
                connection.subscriptions[message.number] = message
            case push.Push():
                self._sometimes(PUSHED if message.packed else f"read: push without entries, outcome {message.outcome}")
                ledger_id = connection.subscriptions[message.number].ledger_id
                if self.on_lac is not None:
                    self.on_lac(ledger_id, message.lac)
            case _:
                pass

    def _add_responded(self, name: str, connection: _Connection, response: AddResponse) -> None:
        ledger_id, entry_id = key = response.ledger_id, response.entry_id
        in_flight = connection.adds.get(key)
        if not in_flight:
            raise Violation(f"{name} responded to an add of {key} that it was not sent")
        add = in_flight.pop(0)
        promises = self.promises[name]
        if response.status != Status.EOK:
            self._sometimes(f"wire: {'recovery ' if add.recovery else ''}add refused: {_name(response.status)}")
            return
        if not add.recovery and ledger_id in promises.fenced:
            raise Violation(f"{name} acknowledged a normal add of {key} after it had fenced the ledger")
        if add.recovery:
            self._sometimes("wire: recovery add acknowledged")
            if not promises.has(ledger_id, entry_id):
                self._trigger(COPY_STORED, name, connection.client)
        acked = promises.acked.setdefault(ledger_id, {})
        if not add.deferred:
            promises.unforced.get(ledger_id, {}).pop(entry_id, None)
        elif entry_id not in acked:
            promises.unforced.setdefault(ledger_id, {})[entry_id] = None
        if add.deferred:
            connection.deferred.setdefault(ledger_id, []).append(entry_id)
        acked[entry_id] = None
        promises.lost.get(ledger_id, {}).pop(entry_id, None)

    def _read_responded(self, name: str, connection: _Connection, response: ReadResponse) -> None:
        if response.status not in _FENCED:
            self._sometimes(f"wire: read refused: {_name(response.status)}")
        if response.status == Status.ETOOMANYREQUESTS and self.on_refused is not None:
            self.on_refused(name, self._reads_in_flight(name))
        if response.txn_id in connection.polls:
            connection.polls.remove(response.txn_id)
            if response.entry:
                self._sometimes("read: long poll")
        read = response.ledger_id, response.entry_id, response.txn_id
        for reads in (connection.plain_reads, connection.fences):  # ambiguous in v2: assume no fence first
            if waiting := reads.get(read, 0):
                break
        else:
            return
        reads[read] = waiting - 1
        if reads is connection.fences and response.status in _FENCED:
            self._sometimes(f"wire: fencing read response: {_name(response.status)}")
            self.promises[name].fenced[response.ledger_id] = None
            if response.entry and response.entry_id >= 0:
                self._sometimes("read: recovery")
            self._trigger("fence is acknowledged")

    def _reads_in_flight(self, name: str) -> int:
        return sum(
            sum(connection.plain_reads.values()) + sum(connection.fences.values())
            for transport, connection in self._connections.items()
            if transport.owner.machine.name == name and transport.owner.alive
        )

    def _trigger(self, what: str, bookie: str = "", client: str = "") -> None:
        if self.on_trigger is not None:
            self.on_trigger(what, bookie, client)


def _name(status: int) -> str:
    return Status(status).name
