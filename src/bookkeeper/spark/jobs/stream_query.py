"""Starts a Structured Streaming query that writes to a stream exactly once, in any output mode.

Spark refuses `update` mode for Python sinks, so in that mode each micro-batch is written as a batch write. As in the
streaming sink, a replay is recognised by the query id, the batch id and a fingerprint of the source offsets.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming.query import StreamingQuery

from ..errors import OptionError
from ..writing.fingerprint import read_fingerprint
from ..writing.sink_options import Delivery, SinkOptions
from ..writing.writers import plan

OUTPUT_MODES = ("append", "update", "complete")


def start_query(
    rows: DataFrame, checkpoint: str, mode: str, trigger: Mapping[str, Any], name: str | None, given: Mapping[str, str]
) -> StreamingQuery:
    """Validate the options and start a streaming query that writes to a stream. Raises `OptionError`."""
    if mode not in OUTPUT_MODES:
        raise OptionError(f"output_mode={mode!r} must be one of {', '.join(OUTPUT_MODES)}")
    options = SinkOptions.parse(given, streaming=True)
    plan(options, rows.schema, mode == "complete")
    writer = rows.writeStream.outputMode(mode).option("checkpointLocation", checkpoint)
    writer = writer.trigger(**trigger) if trigger else writer
    if mode != "update":
        return writer.format("bookkeeper").options(**given).start(queryName=name)
    if options.reset:  # a batch write would accept any epoch for as long as the option is set
        raise OptionError("sinkIdReset: not supported with output_mode='update'; use a new sinkId, or none")

    sink = options.sink_id

    def write(batch: DataFrame, number: int) -> None:
        nonlocal sink
        identity = {}
        if options.delivery is Delivery.EXACTLY_ONCE:
            sink = sink or _query_id(batch.sparkSession, checkpoint)
            fingerprint = read_fingerprint(checkpoint, number) or ""
            identity = {"sinkid": sink, "epoch": str(number), "fingerprint": fingerprint}
        batch.write.format("bookkeeper").options(**given).options(**identity).mode("append").save()

    return writer.foreachBatch(write).start(queryName=name)


def _query_id(spark: SparkSession, checkpoint: str) -> str:
    """Read a streaming query's id from its checkpoint, because a batch on Spark Connect has no access to its query."""
    path = re.sub(r"([*?\[\]{}\\])", r"\\\1", checkpoint)
    ((found,),) = spark.read.json(f"{path}/metadata", "id string", mode="FAILFAST").collect()
    assert isinstance(found, str)
    return found
