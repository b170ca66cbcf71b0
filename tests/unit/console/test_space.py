"""The console and the auditor's metrics show what holds the space."""

from bookkeeper import EARLIEST, open_namespace
from bookkeeper.doctor.namespaces import space
from bookkeeper.streams.ledgers import Replication
from tests.support.monitored import findings, view


async def test_a_subscriber_is_shown_with_the_bytes_that_it_holds(monitored, monkeypatch):
    monkeypatch.setattr(space, "LEAST_SHARE", 0)
    node, client = await monitored.bookie("b1", autoRecoveryDaemonEnabled=True), await monitored.client()
    async with open_namespace("/streams", client=client, create=True, replication=Replication(1, 1, 1)) as namespace:
        await namespace.create("empty"), await namespace.topics.create("t", 2, {"retention.bytes": "0"})
        await namespace.subscriptions("t/1").commit("audit", EARLIEST)
        async with namespace.open_writer("t/1") as writer:
            await writer.append(bytes(1000))
        size = await namespace.context.ledgers.size_of((await namespace.info("t/1")).segments[0])
    await node.reports("cluster_stream_bytes", size, topic="t", reason="held")
    await node.reports("cluster_subscriber_held_bytes", size, topic="t", subscriber="audit")
    await node.reports("cluster_stream_bytes", 0, stream="empty", reason="live")
    url = await monitored.console()
    rows = (await view(f"{url}api/space"))["sizes"]["rows"]
    assert [(row["name"], row["total"], row["held_by"]) for row in rows] == [
        ("t", size, [["audit", size]]),
        ("empty", 0, []),
    ]
    node.fill_disk()
    await view(f"{url}api/cluster", lambda data: "space-held" in findings(data))
