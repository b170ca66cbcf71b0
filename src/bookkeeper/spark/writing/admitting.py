"""Applies a topic's rules to the rows of a task (spec streams §17.6, broker §2.8).

A record above a stream's limit is accepted if a broker would accept it, whose `max.message.bytes` applies after
compression.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from ... import Namespace, RecordTooLargeError
from ...streams.formats import buffers
from ...streams.formats.records import LARGEST_PAYLOAD
from ...streams.formats.summary import BatchSummary, summarize
from ...topics.admission import Admission, Fault
from ...topics.configs import largest_record
from ...topics.topic import Topic
from ..errors import OptionError
from .record_fields import Column, Fields


def summary_of(fields: Fields, payloads: Sequence[bytes], *, keyed: bool) -> BatchSummary:
    """Summarize encoded rows, without a Python object for each if they are in columns."""
    if not isinstance(payloads, Column):
        return summarize(payloads, keyed=keyed)
    largest, times = int(buffers.lengths_of(payloads.array).max()), None
    if keyed and (column := fields.times) is not None and column.array.null_count < len(column):
        millis = buffers.unwrap(column.array, np.int64)[buffers.validity(column.array)]
        times = int(millis.min()), int(millis.max())
    return BatchSummary(largest, largest, times)


class TaskAdmission:
    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace

    async def admit(self, topic: Topic, batch: BatchSummary, payloads: Sequence[bytes]) -> bool:
        """Return whether a record is too large for a plain stream. Raises `RecordTooLargeError`, `OptionError`."""
        context = self._namespace.client.context
        admission = Admission(topic)
        violation, now = None, context.runtime.wall_ms()
        if is_large := batch.largest > LARGEST_PAYLOAD:
            admission.largest = largest_record(context.config.nettyMaxFrameSizeBytes)
            if batch.largest <= admission.largest and admission.check_size(batch.size):
                large = (each for each in payloads if len(each) > LARGEST_PAYLOAD)
                batch = batch._replace(size=max(min(len(each), len(pa.compress(each, "zstd"))) for each in large))
                violation = admission.check_size(batch.size)
        if violation := violation or admission.check(batch, (now, now)):
            kind = RecordTooLargeError if violation.fault is Fault.SIZE else OptionError
            raise kind(f"topic {topic.name}: {violation.message}")
        return is_large
