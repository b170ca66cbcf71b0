"""Seeded fetches in a session, with appends in between. Two servers must list the same partitions and errors."""

import random

from tests.simulator.workloads.broker.client import produce_request

from .session import build_batch, records_from
from .steps import LARGE, LONG, TIME, Step

PARTITIONS = 3


async def fetch_in_sessions(session, seed):
    """Return each request with what its response said."""
    rng, history, session_id, epoch = random.Random(seed), [], 0, 0
    topics = [{"name": "@t", "num_partitions": PARTITIONS, "replication_factor": 1}]
    await session.change(Step("CreateTopics", 7, {"topics": topics, "timeout_ms": LONG}))
    ends = [await session.poll(lambda n=n: session.offset("@t", n), (0).__le__) for n in range(PARTITIONS)] + [0]
    topic, usual = {"topic": "@t", "topic_id": "$@t"}, rng.randint(7, 17)
    for _ in range(25):
        for index in rng.sample(range(PARTITIONS), rng.randrange(2)):
            batch = build_batch([(5, b"k", TIME, ())])
            await session.call("Produce", 9, timeout_ms=LONG, **produce_request("@t", index, batch))
            ends[index] += 1
        sent_epoch = rng.choice([epoch] * 9 + [0, -1, epoch + 1])
        wanted = [
            {"partition": n, "fetch_offset": ends[n] + 99 * (rng.random() < 0.1), "partition_max_bytes": LARGE}
            for n in rng.sample(range(PARTITIONS + 1), rng.randint(sent_epoch <= 0, 3))
        ]
        forgotten = rng.sample(range(PARTITIONS + 1), rng.randrange(3))
        body = {
            "topics": [topic | {"partitions": wanted}],
            "forgotten_topics_data": [topic | {"partitions": forgotten}],
        }
        version = rng.choice([12, 13]) if sent_epoch > 0 and rng.random() < 0.1 else usual
        response = await session.call("Fetch", version, session_id=session_id, session_epoch=sent_epoch, **body)
        if not response["error_code"]:
            session_id, epoch = response["session_id"], sent_epoch + 1 if response["session_id"] else 0
        listed = {
            each["partition_index"]: each["error_code"]
            or (each["high_watermark"], records_from(0, each["records"])[:1])
            for one in response["responses"]
            for each in one["partitions"]
        }
        history.append((version, sent_epoch, wanted, forgotten, response["error_code"], bool(session_id), listed))
    await session.close()
    return history
