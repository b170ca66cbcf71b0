"""Explores every order of two producers' requests, their late copies, timeouts and changes of leader.

The decisions are the real ones of `rules`. The model supplies the log, the lagging notice, and two partitions.
"""

from typing import NamedTuple

from bookkeeper.streams.formats.transactions import Participant, State, Transaction
from bookkeeper.topics.transactions import rules
from bookkeeper.topics.transactions.rules import Activity, Producer, Reason, Refused

PARTITIONS = (Participant("t", "id", 0), Participant("t", "id", 1))


class Step(NamedTuple):
    kind: str
    transaction: int = 0
    partition: int = 0


def script(first, *outcomes):
    """A producer's requests. Its first transaction has both partitions."""
    steps = [Step("init")]
    for number, outcome in enumerate(outcomes, first):
        steps += [Step(kind, number, at) for at in range(2 if number == 1 else 1) for kind in ("add", "produce")]
        steps.append(Step(outcome, number))
    return tuple(steps)


class Client(NamedTuple):
    steps: tuple
    epoch: int = -1
    connection: int = 0
    waiting: bool = False
    """Its request is logged, and the response waits for the notice."""


class World(NamedTuple):
    clients: tuple
    faults: int
    log: Transaction | None = None
    notice: Transaction | None = None
    activity: Activity = Activity(0, -1)
    clock: int = 1
    """The number of the newest connection."""
    late: frozenset = frozenset()
    """Requests whose client has given up, each with its client as of then."""
    admitted: frozenset = frozenset()
    """Batches with the serial number that a read in flight will give them."""
    stored: frozenset = frozenset()
    hidden: frozenset = frozenset()
    reports: frozenset = frozenset()
    requested: frozenset = frozenset()
    committed: frozenset = frozenset()
    """The transactions whose commit was acknowledged."""

    def with_client(self, index, client):
        return self._replace(clients=(*self.clients[:index], client, *self.clients[index + 1 :]))


def serve(world, client):
    """Apply a client's next request. Raises `Refused`."""
    step, producer = client.steps[0], Producer("p", 7 if client.epoch >= 0 else -1, client.epoch)
    if step.kind == "produce":
        serial = rules.admit(world.notice, producer, PARTITIONS[step.partition])
        return world._replace(admitted=world.admitted | {(step, serial)})
    if step.kind == "init":
        return world._replace(log=rules.initialise(world.log, producer, 1, 7, 0))
    if step.kind == "add":
        last = world.activity.connected_at if world.log.is_unfinished else -1
        log = rules.extend(world.log, producer, [PARTITIONS[step.partition]], 0)
        return world._replace(log=log, activity=Activity(world.clock, max(last, client.connection)))
    return world._replace(
        log=rules.end(world.log, producer, step.kind == "commit", 0, world.activity, client.connection)
    )


def client_moves(world, index):
    client = world.clients[index]
    step, done = client.steps[0], client._replace(steps=client.steps[1:], waiting=False)
    if client.waiting or any(each == step for each, _ in world.stored):
        if not client.waiting or world.notice == world.log:
            yield world.with_client(index, done)
        return
    if step.kind == "commit":
        world = world._replace(requested=world.requested | {step.transaction})
    again = world._replace(clock=world.clock + 1).with_client(index, client._replace(connection=world.clock + 1))
    if world.faults:
        yield again._replace(faults=world.faults - 1, late=world.late | {client})
    try:
        served = serve(world, client)
    except Refused as refusal:
        if refusal.reason not in (Reason.BUSY, Reason.DELAYED, Reason.FENCED):
            raise AssertionError(f"{step} of a live producer fails") from refusal
        if refusal.reason is not Reason.BUSY:
            yield again if refusal.reason is Reason.DELAYED else world.with_client(index, Client(()))
        return
    if step.kind in ("commit", "abort"):
        yield served._replace(committed=world.committed | world.requested & {step.transaction}).with_client(index, done)
    elif step.kind == "add" or (step.kind == "init" and served.log.state is State.EMPTY):
        yield served.with_client(index, client._replace(epoch=served.log.epoch, waiting=True))
    else:
        yield served


def revoke(admitted, partition, serial):
    return frozenset(each for each in admitted if (each[0].partition, each[1]) != (partition, serial))


def broker_moves(world):
    yield world._replace(notice=world.log)
    for client in world.late:
        rest = world._replace(late=world.late - {client})
        try:
            yield serve(rest, client)
        except Refused:
            yield rest
    for batch in world.admitted:
        is_repeat = any(step == batch[0] for step, _ in world.stored)
        yield world._replace(
            admitted=world.admitted - {batch}, stored=world.stored if is_repeat else world.stored | {batch}
        )
    if world.notice and world.notice.is_aborting and world.notice.serial == world.log.serial and world.log.is_aborting:
        for each in set(world.log.participants) - world.reports:
            own = {one for one in world.stored if (one[0].partition, one[1]) == (each.partition, world.notice.serial)}
            admitted = revoke(world.admitted, each.partition, world.notice.serial)
            yield world._replace(admitted=admitted, hidden=world.hidden | own, reports=world.reports | {each})
    if world.reports:
        yield world._replace(log=rules.release(world.log, world.reports), reports=frozenset())
    if world.log and world.log.state is State.OPEN:
        yield world._replace(log=rules.fence(world.log, 0))  # a timeout
    if world.faults:
        failed = world._replace(faults=world.faults - 1)
        yield failed._replace(admitted=frozenset())  # new leaders
        yield failed._replace(activity=Activity(world.clock, -1), reports=frozenset())  # a new coordinator


def check(world, scripts):
    shown = {
        step.transaction
        for step, serial in world.stored - world.hidden
        if serial <= world.notice.decided_through("t", step.partition)
    }
    assert shown <= world.requested, "aborted read"
    needed = {e for steps in scripts for e in steps if e.kind == "produce" and e.transaction in shown | world.committed}
    assert needed <= {step for step, _ in world.stored - world.hidden}, "lost write or torn transaction"


def explore(scripts, faults):
    """Check every reachable state, and return their number."""
    pending = [World(tuple(Client(steps, connection=index) for index, steps in enumerate(scripts)), faults)]
    seen = set(pending)
    while pending:
        check(world := pending.pop(), scripts)
        active = [index for index, client in enumerate(world.clients) if client.steps]
        following = {*broker_moves(world), *(each for index in active for each in client_moves(world, index))} - {world}
        assert following or not (active or world.notice.is_unfinished), "a transaction hangs"
        pending += following - seen
        seen |= following
    return len(seen)
