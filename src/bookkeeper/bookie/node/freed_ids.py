"""Keeps the next owner of a bookie id from looking rolled back (spec autorecovery-admin §7.3).

The metadata store keeps each id's generation (`generations`). A bookie that takes over an id brings its own counter,
which may be lower than that of the former owner. Once no ledger depends on the former owner, its record protects no
data, and is replaced. `"latest"` never decreases, so the next owner counts on from there, and an old snapshot of the
former owner's disks is still recognised.

The caller must check that no ledger stores entries on the freed id. All calls raise `MetadataError`.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import NamedTuple

from ...metadata.api import MetadataDriver, Version
from ...metadata.restores import cluster_directory
from ...types import BookieId
from .labels import FORMAT


class _Record(NamedTuple):
    generation: int = 0
    latest: int = 0
    paths: tuple[str, ...] = ()
    version: Version | None = None


async def free_id(driver: MetadataDriver, bookie: BookieId, *, successor: BookieId | None = None) -> None:
    """Forget what is required of a stopped bookie's disks. `successor` is the present id of the bookie that takes over,
    whose requirement then applies."""
    directory = await cluster_directory(driver)
    path = f"{directory}/generation-{bookie}"
    former = await _read(driver, path)
    new = _Record() if successor is None else await _read(driver, f"{directory}/generation-{successor}")
    if await driver.registration.is_registered(bookie):
        return
    values = {"v": FORMAT, "generation": new.generation, "latest": max(former.latest, new.latest), "paths": new.paths}
    if former.version is not None:
        await driver.tree.write(path, json.dumps(values).encode(), former.version)
    elif new.version is not None:
        await driver.tree.create(path, json.dumps(values).encode())


async def _read(driver: MetadataDriver, path: str) -> _Record:
    if (node := await driver.tree.get(path, fresh=True)) is not None:
        with suppress(ValueError, KeyError, TypeError):
            values = json.loads(node.data)
            generation = int(values["generation"])
            return _Record(generation, int(values.get("latest", generation)), tuple(values["paths"]), node.version)
    return _Record()
