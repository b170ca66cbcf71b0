"""The files by which a bookie's disks remember the cluster's bucket (spec tiering §10).

    current/TIER_MARKER    in every directory, so that it survives the loss of any but the last
    current/<TIER_BAR>     in every ledger directory; empty

Release 0.7.0 would deny evicted entries. It refuses to start beside a `.log` file whose name is no log id, and its
error shows that name. The bar is such a file. Calls that take `files` block.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field, replace

from ...metadata.cluster_state.tier_config import Ownership, TierConfig, TierState, Tuning
from ...record_format import RecordFormat, Style
from ...runtime import Files
from ..file_names import TIER_BAR, TIER_MARKER, current
from ..host.directories import Directories

log = logging.getLogger(__name__)

IN_USE = (TierState.ENABLED, TierState.DISABLING)
"""The states in which the bucket may hold a ledger's only copy."""


@dataclass(frozen=True, slots=True)
class Marker:
    """What a bookie last knew of the configuration. It is rewritten only when one of these fields changes."""

    instance_id: str
    disk_id: str
    serial: int = 0
    """Raised by every change, because a crash can leave different copies."""
    url: str = ""
    tuning: Tuning = field(default_factory=Tuning)
    bars_older_releases: bool = False
    may_have_evicted: bool = False
    generation: int = 0
    probe: str = ""
    roll_call: int = 0
    """These three date the configuration under which the bookie may have evicted."""

    def following(self, config: TierConfig | None) -> Marker:
        """Return the marker for a configuration that this one does not outdate."""
        if config is None:
            new = replace(self, bars_older_releases=False, may_have_evicted=False)
        else:
            continues = self.may_have_evicted and self.url == config.url
            new = replace(
                self,
                url=config.url,
                tuning=config.tuning,
                bars_older_releases=config.state is not TierState.DISABLED,
                may_have_evicted=config.state in IN_USE,
                generation=max(config.position.generation, self.generation if continues else 0),
                probe=config.probe or self.probe,  # a restored configuration has none
                roll_call=self.roll_call if continues else config.roll_call,
            )
        return self if new == self else replace(new, serial=self.serial + 1)

    def outdates(self, config: TierConfig | None) -> bool:
        """Return whether the store has gone back to before the bucket in which evicted ledgers may be."""
        if not self.may_have_evicted:
            return False
        if config is None:
            return True
        was_abandoned_after_restore = config.abandoned and config.ownership is Ownership.UNCLAIMED
        if config.state in IN_USE or was_abandoned_after_restore:
            return False
        if config.state is TierState.CHECKING and config.probe == self.probe:
            return True
        if config.url == self.url:
            return config.position.generation < self.generation
        return config.roll_call < self.roll_call


_FORMAT = RecordFormat(Marker, "marker of the bucket", Style.CHECKSUMMED, remedy="ignoring this copy")


def read_marker(files: Files, directories: Directories, instance_id: str) -> Marker | None:
    """Return the newest intact copy that belongs to this cluster, if there is one."""
    copies = []
    for root in directories.all:
        path = f"{current(root)}/{TIER_MARKER}"
        try:
            if files.exists(path):
                copies.append(_FORMAT.decode_or_none(files.read_bytes(path), warn_about=path))
        except OSError as error:
            log.warning("ignoring %s: %s", path, error)
    own = [copy for copy in copies if copy is not None and copy.instance_id == instance_id]
    return max(own, key=lambda copy: copy.serial, default=None)


def write_marker(files: Files, directories: Directories, marker: Marker) -> dict[str, OSError]:
    """Durably store the marker, and set or lift the bar. Returns the error of each directory in which that failed."""
    failures = {}
    for root in directories.all:
        try:
            _write_in(files, current(root), marker, has_logs=root in directories.ledger)
        except OSError as error:
            failures[root] = error
    return failures


def _write_in(files: Files, directory: str, marker: Marker, *, has_logs: bool) -> None:
    """Write only what differs, so that a bookie can confirm its marker on a full disk."""
    path = f"{directory}/{TIER_MARKER}"
    data = _FORMAT.encode(marker)
    if not _has_content(files, path, data):
        files.write_atomically(path, data)

    bar = f"{directory}/{TIER_BAR}"
    is_wanted = has_logs and marker.bars_older_releases
    if is_wanted and not files.exists(bar):
        files.write_atomically(bar, b"")
    elif not is_wanted and files.exists(bar):
        files.unlink(bar)
    files.fsync_dir(directory)  # an earlier run may have ended before it did


def _has_content(files: Files, path: str, data: bytes) -> bool:
    try:
        return files.read_bytes(path) == data
    except OSError:
        return False
