"""The `disks unpack-fences` command, which prepares a stopped bookie for Java or an earlier release."""

from __future__ import annotations

from typing import Annotated

import typer

from ....bookie.offline import unpacking
from ....errors import UnsafeOperationError
from ....runtime import Runtime
from ....settings.bucket_use import NEEDS_BUCKET, needs_bucket
from ...options import JsonOption
from ...output import counted, print_json
from ...settings import ConfOption
from ..bookie_files import bookie_settings
from .bookie import announce_files, execute_exclusively, open_bookie, progress_line

NoFilesOption = Annotated[
    bool,
    typer.Option(
        "--no-index-files",
        help="With the Sorted or Interleaved engine, write no file per ledger. Only Java needs those to see a fence.",
    ),
]


def unpack_fences(conf: ConfOption = None, no_index_files: NoFilesOption = False, as_json: JsonOption = False) -> None:
    """Turn a stopped bookie's packed fences into records that Java and earlier releases can read.

    A bookie that joins a large cluster packs the fences of closed ledgers that it does not store. Java and releases up
    to 0.3.0 then refuse its directories. If the command is interrupted, run it again.
    """
    config = bookie_settings(conf)
    announce_files(config, "the packed fences")

    async def work(runtime: Runtime) -> int:
        async with open_bookie(runtime, config) as bookie, progress_line("unpacking") as progress:
            await bookie.check_stopped()
            bookie.check_directories(runtime)
            if needs_bucket(runtime.files, config):  # the packed fences are all that keeps Java from starting
                raise UnsafeOperationError(NEEDS_BUCKET)
            return await unpacking.unpack_fences(runtime, config, progress, index_files=not no_index_files)

    count = execute_exclusively(config, work)
    if as_json:
        print_json({"unpacked": count})
    else:
        print(f"unpacked {counted(count, 'fence')}" if count else "this bookie has no packed fences")
