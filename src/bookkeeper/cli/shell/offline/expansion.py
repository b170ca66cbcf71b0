"""The `disks add` command, which adds ledger directories to a stopped bookie."""

from __future__ import annotations

from typing import Annotated

import typer

from ....bookie.expansion import procedure
from ....runtime import Runtime
from ...options import JsonOption
from ...output import print_json
from ...settings import ConfOption
from ..bookie_files import bookie_settings
from .bookie import announce_files, execute_exclusively, open_bookie, progress_line

SkipOption = Annotated[
    bool, typer.Option("--skip-damaged", help="Drop unreadable entries; the bookie fetches them from other replicas.")
]


def expand_storage(conf: ConfOption = None, skip_damaged: SkipOption = False, as_json: JsonOption = False) -> None:
    """Add ledger directories to a stopped bookie, and spread its data over them.

    First append the empty directories to `ledgerDirectories`. If the command is interrupted, run it again: the bookie
    does not start until it has finished.
    """
    config = bookie_settings(conf)
    announce_files(config, "the ledger storage")

    async def work(runtime: Runtime) -> int | None:
        async with open_bookie(runtime, config) as bookie, progress_line("moving") as progress:
            await bookie.check_stopped()
            return await procedure.expand_storage(
                runtime, config, bookie.driver, bookie.identity.bookie_id, progress, skip_damaged=skip_damaged
            )

    moved = execute_exclusively(config, work)
    if as_json:
        print_json({"expanded": moved is not None, "moved_bytes": moved or 0})
    elif moved is None:
        print("the bookie already uses these directories; append new ones to ledgerDirectories first")
    else:
        print(f"moved {moved / (1 << 20):,.1f} MB; the bookie can start with {', '.join(config.ledgerDirectories)}")
