"""Retires a bookie without ever lacking a replica, then takes a backup and checks the cluster's health.

    python3 examples/administration.py zk://zk1:2181/ledgers bookie1:3181 metadata.backup

Start its replacement first. The bookies need `httpServerEnabled=true`, and autorecovery must be running. Stop the
bookie when the script asks for that. If the script is interrupted before the bookie is gone, run it again.
"""

import argparse
import asyncio
import sys

import bookkeeper
from bookkeeper.administration import BookieState

RUNNING = (BookieState.WRITABLE, BookieState.READ_ONLY)


def show(progress: bookkeeper.Progress) -> None:
    print(progress.warning or f"{progress.stage}: {progress.done}", flush=True)


async def retire(admin: bookkeeper.Admin, bookie: str) -> None:
    async def state() -> BookieState | None:
        return next((each.state for each in await admin.bookies.list() if each.bookie == bookie), None)

    if await state() in RUNNING:
        await admin.bookies.set_read_only(bookie)
        result = await admin.bookies.drain(bookie, progress=show)
        if not result.done:
            reasons = {each.reason for each in result.remaining.blocked} | set(result.failed.values())
            sys.exit(f"{bookie} stays read-only, and still has data: {'; '.join(sorted(reasons))}")
        print(f"moved {result.moved_ledgers} ledgers; stop {bookie} now", flush=True)
    while await state() in RUNNING:  # noqa: ASYNC110
        await asyncio.sleep(1)
    await admin.bookies.decommission(bookie, progress=show)
    print(f"decommissioned {bookie}")


async def main(uri: str, bookie: str, backup: str, conf: str | None) -> bool:
    config = bookkeeper.ServerConfiguration.from_file(conf) if conf else None
    async with bookkeeper.connect_admin(uri, config=config) as admin:
        await retire(admin, bookie)
        saved = await admin.backup(backup)
        print(f"backed up {saved.ledgers} ledgers to {backup}")
        diagnosis = await admin.diagnose()
    for finding in diagnosis.findings:
        print(f"{finding.severity.name.lower()}: {finding.what}\n  {finding.advice}")
    print("healthy" if diagnosis.healthy else "the cluster needs attention")
    return diagnosis.healthy


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("uri", help="the metadata service")
    parser.add_argument("bookie", help="the id of the bookie to retire")
    parser.add_argument("backup", help="the file for the metadata backup")
    parser.add_argument("--conf", help="the bookies' settings, for credentials and racks")
    try:
        sys.exit(0 if asyncio.run(main(**vars(parser.parse_args()))) else 1)
    except bookkeeper.BookKeeperError as error:
        sys.exit(f"error: {error}")
