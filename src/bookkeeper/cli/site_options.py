"""The options with which `cluster create`, `prepare-container` and `localbookie` start a site from a bucket."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from .output import EXIT_USAGE, fail

if TYPE_CHECKING:
    from ..sites.takeover import SiteRequest

DRILL_HELP = "only read the bucket, and leave it to its cluster."
FORCE_HELP = "go on even if the bucket's cluster still runs, or the recovery point is incomplete."


@dataclass(frozen=True)
class SiteOptions:
    from_bucket: Annotated[
        str | None,
        typer.Option("--from-bucket", metavar="URL", help="Start from the recovery point in a lost cluster's bucket."),
    ] = None
    drill: Annotated[bool, typer.Option("--drill", help=f"With --from-bucket: {DRILL_HELP}")] = False
    force: Annotated[bool, typer.Option("--force", help=f"With --from-bucket: {FORCE_HELP}")] = False

    def request(self) -> SiteRequest | None:
        """Return None for a cluster that starts empty. Ends the command if the options do not fit together."""
        if self.from_bucket is None:
            if self.drill or self.force:
                fail("--drill and --force need --from-bucket", EXIT_USAGE)
            return None
        from ..sites.takeover import SiteRequest

        return SiteRequest(self.from_bucket, is_drill=self.drill, force=self.force)
