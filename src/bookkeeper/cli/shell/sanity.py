"""Shell commands that test a cluster or bookie by writing, verifying and deleting a ledger."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Annotated

from ...bookie.host.identity import identify
from ...types import BookieId
from ..options import JsonOption, duration_option, java_option
from ..output import console, print_json, print_result
from ..session import Access, Session, administer, run_on_cluster
from ..settings import ClusterOptions
from .bookie_files import required


@dataclass(frozen=True)
class QuorumOptions:
    """The ensemble size and quorums of the ledger that `shell simpletest` writes."""

    ensemble_size: Annotated[int, java_option("--ensemble", "-e", min=1, help="Ensemble size.")] = 3
    write_quorum: Annotated[int, java_option("--writeQuorum", "-w", min=1, help="Write quorum.")] = 2
    ack_quorum: Annotated[int, java_option("--ackQuorum", "-a", min=1, help="Ack quorum.")] = 2


def simpletest(
    cluster: ClusterOptions,
    shape: QuorumOptions,
    count: Annotated[int, java_option("--numEntries", "-n", min=1, help="Number of entries.")] = 1000,
    as_json: JsonOption = False,
) -> None:
    """Test the cluster: write a ledger, verify it and delete it."""
    ledger_id = administer(cluster, lambda admin: admin.cluster.test(**asdict(shape), entries=count), Access.ADMIN)
    if as_json:
        print_json({"ledger": ledger_id, "entries": count})
        return
    console.print(f"Ledger ID: {ledger_id}")
    console.print(f"{count} entries written to ledger {ledger_id}. Last entry Id {count - 1}")


def bookiesanity(
    cluster: ClusterOptions,
    count: Annotated[int, java_option("--entries", "-e", min=1, help="Number of entries.")] = 10,
    timeout: Annotated[
        int,
        duration_option(
            "--timeout", "-timeout", "-t", whole=True, min=1, help="Timeout for the whole test, in seconds."
        ),
    ] = 60,
    as_json: JsonOption = False,
) -> None:
    """Test the running bookie that --conf describes: write a ledger to it, verify it and delete it."""
    config = required(cluster.sources).load()

    async def work(session: Session) -> BookieId:
        own = (await identify(session.runtime, config)).bookie_id
        await session.admin.bookies.test(own, entries=count, seconds=timeout)
        return own

    own = run_on_cluster(cluster, work, Access.ADMIN)
    print_result(as_json, {"bookie": own, "passed": True}, "Bookie sanity test succeeded")
