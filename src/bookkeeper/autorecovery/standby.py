"""Decides when a bookie whose settings say nothing about autorecovery starts it (spec autorecovery-admin §6).

It leaves repairs to Java's autorecovery while that has the auditor. Java publishes no session record, which tells the
two apart. Without any auditor it first waits, because Java's may be restarting or starting after the bookies.
"""

from __future__ import annotations

import asyncio
import logging

from ..errors import MetadataError
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.session_record import read_session_records
from .daemon import session_owner

log = logging.getLogger(__name__)

POLL_SECONDS = 10.0

VACANT_POLLS = 6
"""The number of consecutive polls without an auditor after which a bookie starts: a minute, enough for a restart."""


async def wait_unless_java_repairs(driver: MetadataDriver) -> None:
    """Return once the auditor is one of this package, or there has been none for a minute."""
    vacant = 0
    while vacant < VACANT_POLLS:
        await asyncio.sleep(POLL_SECONDS)
        try:
            auditor = await driver.auditor.current()
            if auditor is None:
                vacant += 1
            elif await read_session_records(driver, [session_owner(auditor)]):
                return
            else:
                vacant = 0
        except MetadataError as error:
            log.debug("cannot look up the auditor: %s", error)
            vacant = 0
