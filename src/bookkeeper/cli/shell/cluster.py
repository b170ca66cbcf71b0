"""Shell commands that create, format, remove and identify a cluster."""

from __future__ import annotations

from typing import Annotated

from ...metadata.uri import parse_service_uri
from ..options import JavaForceOption, JsonOption, java_option
from ..output import EXIT_USAGE, confirm, console, fail, print_json, print_result
from ..session import Access, administer, announce
from ..settings import ClusterOptions

NonInteractiveOption = Annotated[
    bool, java_option("--nonInteractive", "-n", help="Do not prompt; fail if data exists, unless --force is given.")
]
ForceFormatOption = Annotated[bool, java_option("--force", "-f", help="With -n, format even if data exists.")]


def metaformat(
    cluster: ClusterOptions,
    non_interactive: NonInteractiveOption = False,
    force: ForceFormatOption = False,
    as_json: JsonOption = False,
) -> None:
    """Delete all ledgers and cookies of a cluster, or create the cluster. All data is lost.

    Stop the bookies first. They keep their files and refuse to start until you run `bookieformat`.
    """
    where = cluster.address()
    target = announce(cluster, "all ledgers and cookies", Access.NEW_STORE)
    if target.identity.exists:
        if non_interactive and not force:
            fail(f"there is a cluster at {where}: --nonInteractive formats it only with --force")
        question = "Are you sure to format bookkeeper metadata? This may cause data loss."
        confirm(f"Ledger root already exists at {where}. {question}", non_interactive)
    instance_id = administer(target, lambda admin: admin.low_level.format(target.identity)).instance_id
    if as_json:
        print_json({"uri": where, "instance_id": instance_id})
    else:
        console.print(f"Bookkeeper metadata formatted successfully InstanceId: {instance_id}")


def nukeexistingcluster(
    cluster: ClusterOptions,
    root: Annotated[
        str | None,
        java_option("--zkledgersrootpath", "-p", help="Proceed only if the metadata service URI has this root path."),
    ] = None,
    instance_id: Annotated[
        str | None,
        java_option(
            "--instanceid", "-i", help="Proceed only if the cluster has this instance id (see `whatisinstanceid`)."
        ),
    ] = None,
    force: JavaForceOption = False,
    as_json: JsonOption = False,
) -> None:
    """Remove a cluster and all its ledgers from the metadata store. Fails while a bookie is registered.

    Asks for confirmation unless --instanceid or --force is given.
    """
    where = cluster.address()
    if force and instance_id is not None:
        fail("--instanceid and --force are mutually exclusive", EXIT_USAGE)
    if root is not None and root.rstrip("/") != parse_service_uri(where).path:
        fail(f"--zkledgersrootpath {root} is not the path of {where}: nothing was changed")
    target = announce(cluster, "all metadata", Access.STORE)
    found = target.identity.instance_id
    if not target.identity.exists:
        print_result(as_json, {"uri": where, "removed": None}, f"there is no cluster at {where}")
        return
    if instance_id is not None and instance_id != found:
        fail(f"the cluster at {where} has instance id {found}, not {instance_id}: nothing was changed")
    certain = force or instance_id is not None
    confirm(f"Remove the cluster at {where} (instance id {found}) with all its ledgers?", certain)
    administer(target, lambda admin: admin.low_level.remove_cluster(target.identity))
    print_result(as_json, {"uri": where, "removed": found}, "Successfully nuked existing cluster")


def whatisinstanceid(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Print the cluster's instance id."""
    where, found = cluster.address(), administer(cluster, lambda admin: admin.cluster.identity()).instance_id
    print_result(as_json, {"uri": where, "instance_id": found}, f"Metadata Service Uri: {where} InstanceId: {found}")
