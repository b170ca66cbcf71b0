"""The commands of `bookkeeper tier`, which manage the cluster's bucket in object storage."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from ..administration import Admin, TierStatus
from ..administration.tier import TierState
from ..doctor.checks.bucket import bucket_findings
from ..doctor.wording import duration
from ..units import date_text
from .options import Commands, ForceOption, JsonOption
from .output import (
    EXIT_ERROR,
    EXIT_USAGE,
    activity,
    confirm,
    counted,
    execute,
    fail,
    human_bytes,
    one_line,
    print_error,
    print_json,
    print_line,
    print_notice,
    print_result,
    showing_progress,
)
from .session import Access, administer, announce
from .settings import ClusterOptions
from .site_options import DRILL_HELP, FORCE_HELP

app = Commands("Keep history and recovery points in object storage, so that data outlives its disks and its site.")

NO_BUCKET = "the cluster has no bucket"


@app.command()
def enable(
    url: Annotated[str, typer.Argument(metavar="URL", help="s3://BUCKET/PREFIX, or file:///DIRECTORY on one machine.")],
    cluster: ClusterOptions,
    force: ForceOption = False,
    as_json: JsonOption = False,
) -> None:
    """Upload all closed ledgers to a bucket from now on. Bookies then evict their copies, and read the bucket.

    All bookies and autorecovery must be running. They and this command find the credentials, region and endpoint as
    AWS's own tools do. It asks first if a topic has remote.storage.enable=false, because that is uploaded too.
    """
    target = announce(cluster, "the bucket")
    topics = administer(target, _topics_to_confirm, Access.ADMIN)
    if topics:
        print_notice("These topics have remote.storage.enable=false. They stay on the bookies, but are still uploaded:")
        for name in topics:
            print_notice(f"  {one_line(name)}")
        _confirm(f"Upload {counted(len(topics), 'such topic')} too?", force=force, as_json=as_json)

    accepted = force or bool(topics)
    with activity("checking that every server can use the bucket"):
        administer(target, lambda admin: admin.tier.enable(url, upload_local_topics=accepted), Access.ADMIN)
    url = url.rstrip("/")
    print_result(as_json, {"url": url, "state": TierState.ENABLED}, f"closed ledgers are now uploaded to {url}")


async def _topics_to_confirm(admin: Admin) -> tuple[str, ...]:
    found = await admin.tier.status()
    is_enabled = found is not None and found.state == TierState.ENABLED
    return () if is_enabled else await admin.tier.topics_kept_local()


def _confirm(question: str, *, force: bool, as_json: bool) -> None:
    if as_json and not force:  # the prompt would be part of the output
        fail("this needs a confirmation: pass --force, or omit --json", EXIT_USAGE)
    confirm(question, force)


@app.command()
def status(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Show the bucket, the bytes in each tier, and any problems. It needs no credentials for the bucket."""
    found = administer(cluster, lambda admin: admin.tier.status())
    if as_json:
        print_json(None if found is None else asdict(found))
    elif found is None:
        print_line(f"{NO_BUCKET}; `bookkeeper tier enable URL` sets one")
    else:
        _print_status(found)


def _print_status(found: TierStatus) -> None:
    print_line(f"bucket: {one_line(found.url)}")
    if found.state == TierState.CHECKING:
        print_line("state: checking; if `bookkeeper tier enable` was interrupted, run it again")
        return
    print_line(f"state: {found.state}")
    if found.state == TierState.DISABLED:
        return

    ownership = [found.ownership, *["contested"] * found.contested, *["importing uploads"] * found.importing]
    print_line(f"ownership: {', '.join(ownership)}")
    print_line(f"recovery point: {_describe_point(found)}")
    print_line(f"workers: {found.workers}" + ("" if found.is_complete else "; the figures below are incomplete"))
    print_line(
        f"uploaded: {counted(found.uploaded_ledgers, 'ledger')} with {human_bytes(found.uploaded_bytes)}, "
        f"stored as {human_bytes(found.bucket_bytes)}"
    )
    print_line(f"cached on bookies: {human_bytes(found.cached_bytes)}")
    oldest = f", for up to {duration(found.waiting_seconds)}" if found.waiting_ledgers else ""
    print_line(f"waiting: {counted(found.waiting_ledgers, 'ledger')} with {human_bytes(found.waiting_bytes)}{oldest}")
    print_line(f"last search for unneeded objects: {duration(found.sweep_age_seconds)} ago")
    for finding in bucket_findings(found):
        print_line(f"{finding.severity.name.lower()}: {one_line(finding.what)}")
        print_line(f"  {one_line(finding.advice)}")


def _describe_point(found: TierStatus) -> str:
    if found.recovery_point_ms is None or found.recovery_point_age_seconds is None:
        return "none"
    return f"{date_text(found.recovery_point_ms)}, {duration(found.recovery_point_age_seconds)} old"


@app.command()
def flush(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Wait until a new site could recover all that is acknowledged now, with the users, ACLs and subscribers.

    Every ledger that is closed now is uploaded too. Open ledgers stay open.
    """
    with showing_progress() as progress:
        waited = administer(cluster, lambda admin: admin.tier.flush(progress=progress), Access.ADMIN)
    text = f"the bucket has all that was acknowledged so far; waited for {counted(waited, 'closed ledger')}"
    print_result(as_json, {"waited_ledgers": waited}, text)


@app.command()
def verify(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Download every upload, and check its checksums and digests. Exits with 1 if any is damaged.

    It uses this process's credentials for the bucket. Autorecovery uploads a damaged ledger again.
    """
    with showing_progress() as progress:
        found = administer(cluster, lambda admin: admin.tier.verify(progress=progress), Access.ADMIN)
    if as_json:
        print_json(asdict(found))
    else:
        for ledger_id, damage in found.damaged.items():
            print_line(f"ledger {ledger_id}: {one_line(damage)}")
        print_line(
            f"verified {counted(found.ledgers, 'ledger')} ({human_bytes(found.size)}): {len(found.damaged):,} damaged"
        )
    if found.damaged:
        print_error(
            "the bucket has damaged uploads. Autorecovery uploads them again from the copies that are left: run "
            "`bookkeeper tier flush`, and if that fails, `bookkeeper losses`"
        )
        raise typer.Exit(EXIT_ERROR)


@app.command()
def claim(
    cluster: ClusterOptions,
    force: Annotated[
        bool, typer.Option("--force", help="Claim it even if another cluster uses it, or loses its ledgers in it.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Make this cluster the bucket's owner, after a restore or after a copy of the cluster has used the bucket.

    The bookies of any other cluster that owns it become read-only. Never run it on a copy that is only for tests.
    """
    target = announce(cluster, "the bucket")
    with activity("claiming the bucket"):
        administer(target, lambda admin: admin.tier.claim(force=force), Access.ADMIN)
    print_result(as_json, {"ownership": "owner"}, "this cluster owns the bucket")


@app.command()
def recover(
    url: Annotated[str, typer.Argument(metavar="URL", help="The bucket of the lost cluster.")],
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="A private directory for the backup.")],
    machines: Annotated[int, typer.Option(min=1, metavar="N", help="The new site's machines with bookies.")] = 3,
    drill: Annotated[bool, typer.Option("--drill", help=DRILL_HELP.capitalize())] = False,
    force: Annotated[bool, typer.Option("--force", help=FORCE_HELP.capitalize())] = False,
) -> None:
    """Take a lost cluster's bucket over, and write the backup that starts a new site on your own metadata store.

    Load it with `metadata restore`. For a site with join files, use `cluster create --from-bucket` instead.
    """
    from ..sites.starting import write_site_backup
    from ..sites.takeover import SiteRequest

    request = SiteRequest(url, is_drill=drill, force=force)
    path = execute(lambda runtime: write_site_backup(runtime, request, machines, directory, print_notice))
    print_line(f"wrote {path}. Leave it in that directory, and load it with `bookkeeper metadata restore {path}`")


@app.command()
def disable(
    cluster: ClusterOptions,
    abandon: Annotated[
        bool, typer.Option("--abandon", help="Copy nothing back, and lose the entries that only the bucket has.")
    ] = False,
    force: ForceOption = False,
    as_json: JsonOption = False,
) -> None:
    """Copy all uploaded ledgers back to the bookies, and stop using the bucket. The objects stay.

    It refuses if the ledgers would not fit. After an interruption the cluster goes on copying; run the command again
    to wait for the end.
    """
    target = announce(cluster, "the bucket")
    found = administer(target, lambda admin: admin.tier.status())
    if abandon and found is not None and found.state != TierState.DISABLED:
        question = f"Give up {one_line(found.url)}, and lose every entry that the bookies have evicted?"
        _confirm(question, force=force, as_json=as_json)

    with showing_progress() as progress:
        url = administer(target, lambda admin: admin.tier.disable(abandon=abandon, progress=progress), Access.ADMIN)
    if as_json:
        print_json({"url": url, "state": TierState.DISABLED})
    elif url is None:
        print_line(NO_BUCKET)
    else:
        print_line("tiering is disabled" + ("; `bookkeeper losses` lists the entries that are lost" if abandon else ""))
        print_line(f"The objects stay in {one_line(url)}. You can delete that prefix, unless another cluster uses it.")
        print_line("Back up the metadata first: older backups refer to these objects.")
