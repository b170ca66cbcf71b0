"""The `prepare-container` command, which runs before each node of the Compose file and the Helm chart."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Annotated

import typer

from ..node.containers.exchange import KubernetesSecret, SharedDirectory
from ..node.containers.preparing import Preparation
from ..node.join_file import check_host, require_driver
from ..runtime import Runtime
from .cluster import DEFAULT_DIRECTORY, DirOption
from .output import EXIT_USAGE, execute, fail, print_notice
from .site_options import SiteOptions

ETCD_PORT = 2379


def prepare_container(
    founders: Annotated[
        list[str], typer.Argument(metavar="FOUNDER", help="The cluster's first hosts, the same in every container.")
    ],
    host: Annotated[str, typer.Option("--host", metavar="HOST", help="The name by which others reach this container.")],
    site: SiteOptions,
    shared: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Pass the join file through a directory that all nodes mount.")
    ] = None,
    secret: Annotated[
        str | None, typer.Option(metavar="NAME", help="Pass the join file through this Kubernetes Secret.")
    ] = None,
    directory: DirOption = DEFAULT_DIRECTORY,
) -> None:
    """Give a container its join file, before its node starts.

    It waits until it can write node.join into --dir. The first FOUNDER creates the cluster, but only if no join file
    has been shared, and every FOUNDER runs this command on an empty volume.
    """
    if bool(shared) == bool(secret):
        fail("pass either --shared or --secret", EXIT_USAGE)
    request = site.request()

    async def main(runtime: Runtime) -> None:
        require_driver()
        hosts = [*dict.fromkeys(map(check_host, founders))]

        async def create(out: Path) -> None:
            from ..node.etcd.forming import Former

            await Former(runtime, directory, print_notice, lambda _: None).create(hosts, ETCD_PORT, out, request)

        exchange = SharedDirectory(shared) if shared else KubernetesSecret(str(secret), runtime.environ())
        await Preparation(runtime.files, directory, check_host(host), hosts, exchange, create).run(print_notice)

    # A container's first process ignores a signal that has no handler.
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        execute(main)
    finally:
        signal.signal(signal.SIGTERM, previous)
