"""Interrupts one operation on topics at a chosen step, beside a second process and a restore (spec broker §2.1).

A step is the moment before or after one of the operation's requests to the metadata store.
"""

import asyncio
import random
from contextlib import suppress
from typing import NamedTuple

import pytest

from bookkeeper.errors import BookKeeperError, ServiceUnavailable
from bookkeeper.metadata.cluster_state.format_level import mark_new_cluster
from bookkeeper.streams.catalog import deletion, layout
from bookkeeper.streams.catalog.namespaces import bind
from bookkeeper.streams.catalog.receipts import RECEIPT_KEY
from bookkeeper.streams.formats.binding import Binding, encode_binding
from bookkeeper.topics import changes, deletions
from bookkeeper.topics.requests import NewTopic, TopicRequests
from bookkeeper.topics.topic import described_topic
from tests.mutations.registry import returning
from tests.simulator.checkers.history import Violation
from tests.simulator.workloads.simulation import Died
from tests.simulator.workloads.streams.base import namespace_of

from .scenario import play
from .test_roll_forward import URI, Site

VICTIM, HOUR = "victim", {"retention.ms": "3600000"}


def ignore(*_):
    pass


OPERATIONS = {
    "create": lambda topics, _: topics.create("t", 3, HOUR, replication_factor=2),
    "create several": lambda topics, _: topics.create_all([NewTopic("t", 3, HOUR), NewTopic("u", 2)], ignore),
    "grow": lambda topics, _: topics.add_partitions("t", 5),
    "configure": lambda topics, _: topics.configure("t", lambda _: HOUR),
    "delete": lambda topics, ids: topics.delete("t", topic_id=ids["t"]),
    "delete under locks": lambda topics, ids: topics.delete("t", topic_id=ids["t"]),
    "delete several": lambda topics, ids: topics.delete_all(ids, ignore),
}
INTERRUPTIONS = "pause", "kill", "lose the response"
RIVALS = "finish", "delete", "replace", "configure", "grow", "write"
RESTORES = "none", "at the end", "of a backup from the interruption", "at the interruption"


class Case(NamedTuple):
    operation: str
    step: int
    interruption: str = "pause"
    rival: str = "replace"
    restore: str = "none"
    seed: int = 1

    @classmethod
    def drawn(cls, seed):
        rng = random.Random(seed)
        return cls(
            rng.choice([*OPERATIONS]), rng.randrange(48), *map(rng.choice, (INTERRUPTIONS, RIVALS, RESTORES)), seed
        )


class Race:
    def __init__(self, s, case):
        self.s, self.case, self.site = s, case, Site(s)
        self.reached, self.resumed, self.steps = asyncio.Event(), asyncio.Event(), 0
        self.written = {}
        """The acknowledged records of each stream, by its topic's id."""
        self.survivor = None
        """The id of a topic that the interrupted operation was not meant for."""

    @property
    def topics(self):
        return TopicRequests(self.site.ns)

    def intercept(self, patch):
        def counting(original, is_after):
            async def hook(client, operation):
                if client == VICTIM and operation.startswith(("tree.", "ledgers.")):
                    self.steps += 1
                    if self.steps > self.case.step and not self.reached.is_set():
                        self.reached.set()
                        if self.case.interruption == "lose the response":
                            await self.resumed.wait()
                            raise ServiceUnavailable("lost", maybe_applied=is_after)
                    if self.reached.is_set():
                        await self.resumed.wait()
                await original(client, operation)

            return hook

        faults = self.s.cluster.faults
        patch.setattr(faults, "before", counting(faults.before, False))
        patch.setattr(faults, "after", counting(faults.after, True))

    async def write(self, topic):
        for stream in topic.streams:
            await self.site.write(stream, "x")
            self.written[topic.id, stream] = self.written.get((topic.id, stream), "") + "x"

    async def prepare(self):
        site = self.site
        await site.connect()
        await mark_new_cluster(site.bk.context.driver.unwrapped)
        await bind(site.bk.context.driver.tree, "/ns", encode_binding(Binding.to(URI)))
        ids = {}
        for name in () if self.case.operation.startswith("create") else ("t", "u"):
            await self.write(topic := await self.topics.create(name, 3 if name == "t" else 1, replication_factor=1))
            ids[name] = topic.id
        await site.back_up()
        return ids

    async def compete(self):
        topics, rival = self.topics, self.case.rival
        if rival == "finish":
            await topics.finish("t")
        elif rival == "configure":
            await topics.configure("t", lambda _: {"segment.ms": "7200000"})
        elif rival == "grow":
            await topics.add_partitions("t", 6)
        elif rival == "write" and (topic := await topics.get("t")):
            await self.write(topic)
        elif rival in ("delete", "replace"):
            with suppress(BookKeeperError):
                await topics.delete("t")
        if rival == "replace":
            await self.write(topic := await topics.create("t", 3))
            self.survivor = topic.id

    async def run(self, patch):
        s, case, site = self.s, self.case, self.site
        ids = await s.on("w", self.prepare())
        client = await s.on(VICTIM, s.cluster.client(s.cluster.client_runtime(VICTIM)).__aenter__())
        self.intercept(patch)
        work = OPERATIONS[case.operation](TopicRequests(namespace_of(s, client, path="/ns")), ids)
        victim = s.begin(VICTIM, work)
        await s.until(lambda: self.reached.is_set() or victim.done())
        was_interrupted = self.reached.is_set()
        self.reached.set()
        if case.interruption == "kill":
            s.cluster.machine(VICTIM).kill()
            s.cluster.expire_session(VICTIM)
        if case.restore in RESTORES[2:]:
            await s.on("w", site.back_up() if case.restore == RESTORES[2] else site.restore())
        with suppress(BookKeeperError):
            await s.on("w", self.compete())
        self.resumed.set()
        with suppress(BookKeeperError, Died):
            await s.wait(victim)
        await s.on("w", self.check())
        return was_interrupted

    async def check(self):
        await asyncio.sleep(15)  # until the sessions of the restored or the killed process have ended
        await self.topics.finish_all([*(await self.topics.stored()).values()], ignore)
        state = await self.state()
        if self.case.restore in RESTORES[1:3]:
            await self.site.restore()
            await self.site.admin.roll_forward()
            await self.topics.finish_all([*(await self.topics.stored()).values()], ignore)
            if (restored := await self.state()) != state:
                raise Violation(f"the restore has changed {state} to {restored}")
        if self.case.restore == "none":
            await self.check_leftovers()

    async def state(self):
        """Check that the topics and the streams fit together, and return the former."""
        ns, stored = self.site.ns, await self.topics.stored()
        streams = sorted([name async for name in ns.list(recursive=True)])
        if any(topic.state != "ready" for topic in stored.values()):
            raise Violation(f"an operation cannot be finished: {stored}")
        if streams != sorted(name for topic in stored.values() for name in topic.streams):
            raise Violation(f"the streams {streams} do not fit the topics {stored}")
        if self.survivor not in (None, *(topic.id for topic in stored.values())):
            raise Violation("a later topic of the same name was deleted")
        for topic, stream in [(each, name) for each in stored.values() for name in each.streams]:
            own, policy = await ns.context.settings(stream).own(), await ns.policy(stream)
            described, age = described_topic(stream, own), policy.retention and policy.retention.max_age
            wanted = topic.id, topic.configs, 3600 if HOUR.items() <= topic.configs.items() else None, "kv1"
            if described is None or (described.id, described.configs, age, policy.codec) != wanted:
                raise Violation(f"{stream} of {topic} has the settings {own}")
            if (found := await self.site.read(stream)) != self.written.get((topic.id, stream), ""):
                raise Violation(f"{stream} of {topic} has the records {found!r}")
        return {name: (topic.id, topic.partitions, topic.configs) for name, topic in stored.items()}

    async def check_leftovers(self):
        """Without any maintenance, no record or ledger of a deleted stream remains."""
        ns, metadata = self.site.ns, self.s.metadata
        streams = [name async for name in ns.list(recursive=True)]
        for kind in layout.PER_STREAM_DIRECTORIES:
            listing = await ns.context.tree.children(f"/ns/{kind.name}")
            if unused := {*map(kind.stream_of, listing.names if listing else ())}.difference(streams):
                raise Violation(f"{kind.name} still has records of {unused}")
        used = {segment.ledger_id for name in streams for segment in (await ns.info(name)).segments}
        ledgers = {each for each in metadata.ledger_ids() if RECEIPT_KEY not in metadata.current(each).custom_metadata}
        if ledgers != used:
            raise Violation(f"the ledgers {ledgers - used} have leaked, and {used - ledgers} are missing")


def run_case(case):
    """Return whether the operation got as far as its interruption. Raises `Violation`."""
    with pytest.MonkeyPatch.context() as patch:
        for module in changes, deletions:
            patch.setattr(module, "CHUNK", 2)
        if case.operation == "delete under locks":
            patch.setattr(deletion, "_contents_if_idle", returning(None))
        settings = {"gcWaitTime": 100_000, "flushInterval": 100_000}
        return play(lambda s: Race(s, case).run(patch), seed=case.seed, bookies=3, settings=settings)
