"""Reports the open Kafka transactions that keep records out of a table. No I/O."""

from __future__ import annotations

import logging
from dataclasses import replace

from ..topics.transactions.blockages import Blockage
from .plan import TableReport

log = logging.getLogger(__name__)

CHECK_SECONDS = 15.0
"""How often a following job checks for open transactions."""


class OpenTransactions:
    """Decides when the job checks for open transactions, and which of them it reports.

    With `follow`, the job keeps running and checks periodically. It reports a transaction only once two checks in a row
    have found it, because most transactions end within moments.

    A job that runs once checks only at its end, and reports every transaction that it finds.
    """

    def __init__(self, *, follow: bool) -> None:
        self._follow = follow
        self._checks_needed = 2 if follow else 1
        self._next_check = 0.0
        self._times_found: dict[tuple[str, int], int] = {}
        """How many checks in a row have found each transaction, by its stream and first offset."""

    def is_check_due(self, now: float, *, has_more_work: bool) -> bool:
        if self._follow:
            return now >= self._next_check
        return not has_more_work

    def record_check(self, found: list[Blockage], now: float, report: TableReport) -> TableReport:
        """Count the open transactions that a check has `found`, and schedule the next check.

        Returns a copy of `report` that lists the transactions which enough checks in a row have found, and the number
        of records that they hold back. A transaction is logged when it first enters that list.
        """
        self._next_check = now + CHECK_SECONDS
        earlier = self._times_found
        self._times_found = {}  # forgets the transactions that have ended
        lasting = []
        for transaction in found:
            key = (transaction.stream, transaction.offset)
            times = earlier.get(key, 0) + 1
            self._times_found[key] = times
            if times == self._checks_needed:
                log.warning("%s; see `bookkeeper transaction list`", transaction)
            if times >= self._checks_needed:
                lasting.append(transaction)
        descriptions = tuple(str(transaction) for transaction in lasting)
        blocked_records = sum(transaction.records for transaction in lasting)
        return replace(report, open_transactions=descriptions, blocked_records=blocked_records)
