"""Runs the Spark sink's tasks and commit on a namespace, without Spark."""

import uuid
from dataclasses import replace
from types import SimpleNamespace

import pyarrow as pa
from pyspark.sql.pandas.types import from_arrow_schema

from bookkeeper.spark.writing import writers
from bookkeeper.spark.writing.partitioning import Partitioner
from bookkeeper.spark.writing.record_fields import rows_of
from bookkeeper.spark.writing.sink_options import Delivery, SinkOptions
from bookkeeper.spark.writing.tasks import UNCOUNTED, Batch


async def write(namespace, *partitions, query=None, overwrite=False, properties=(), **given):
    """Write one batch, by default to stream `a`. Each partition is a dictionary of columns."""
    texts = {name: str(value) for name, value in given.items() if value is not None}
    options = SinkOptions.parse(
        {"uri": "unused", **({} if "topic" in texts else {"stream": "a"}), **texts}, streaming=False
    )
    counted = options.epoch is not None
    batch = Batch(options.sink_id or UNCOUNTED, options.epoch or 0, uuid.uuid4().hex, query, counted, options.reset)
    messages = []
    origin = writers._origin(options, SimpleNamespace(getLocalProperty=dict(properties).get))
    for number, rows in enumerate(map(pa.record_batch, partitions)):
        layout = writers.plan(options, from_arrow_schema(rows.schema), overwrite)
        topics = Partitioner(namespace, only_topics=options.to_topics, create=options.create_streams)
        task = writers._task(namespace, options, batch, topics.partitions)
        await task.begin()
        try:
            await task.add(await topics.split(rows_of(rows, layout, options.stream)))
            result = await task.finish(number)
            messages.append(replace(result, origin=origin, topics=topics.partitions))
        finally:
            await task.abort()
    if options.delivery is Delivery.EXACTLY_ONCE:
        await writers._commit(namespace, options, layout, overwrite, batch.epoch, options.fingerprint, messages)


async def records(namespace, name="a"):
    async with namespace.open_reader(name, tail=False) as reader:
        return [record async for record in reader]
