"""`bookkeeper stream archives`: where the offloaded files of a namespace may lie."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from ... import Namespace
from ...runtime import Runtime
from ..options import JsonOption
from ..output import print_json, print_line, print_notice
from .common import NamespaceOptions


def archives(
    at: NamespaceOptions,
    add: Annotated[
        str | None, typer.Option("--add", metavar="ADDRESS", help="Allow this directory or URI, and all below it.")
    ] = None,
    remove: Annotated[
        str | None, typer.Option("--remove", metavar="ADDRESS", help="Stop allowing it. Its files become unreadable.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """List or change the addresses that streams and topics may be offloaded to.

    Servers open and delete the files there with their own permissions, so only an administrator can change the list.
    """
    target = at.target()

    async def work(namespace: Namespace, _: Runtime) -> Sequence[str]:
        if remove is not None:
            await namespace.remove_archive(remove)
        if add is not None:
            await namespace.add_archive(add)
        return await namespace.archives()

    found = at.run(work)
    if as_json:
        print_json(list(found))
        return
    for address in found:
        print_line(address)
    if not found:
        print_notice(f"{target} has no archives")
