"""Registers the streams and topics of a namespace as temporary views."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping

from pyspark.sql import SparkSession

from ..topics.catalog import Topics
from ..topics.topic import Origin, is_topic_name
from .errors import OptionError
from .session import namespace_session
from .streaming.discovery import schemas_of
from .streaming.stream_options import StreamOptions


def register_views(
    spark: SparkSession, uri: str, pattern: str, prefix: str, given: Mapping[str, str]
) -> dict[str, str]:
    """Create a temporary view of each stream and topic that matches `pattern`, and drop the stale views of an earlier
    call. Return a mapping from each view's name to the name of its stream or topic."""
    options = StreamOptions.parse({**given, "uri": uri, "streamPattern": pattern}, streaming=False, typed=True)
    reads = options.reads
    with namespace_session(uri, reads.configuration(), reads.metadata_timeout) as here:
        plain = here.run(schemas_of(here.client, options, unused=True))
        listed = here.run(Topics(here.client).stored()).values()
    topics = {each.name for each in listed if each.partitions and each.origin is not Origin.STREAM} - plain.keys()
    topics |= {each.name for each in listed if each.grown and each.partitions}
    topics = {name for name in topics if is_topic_name(name) and options.reads_stream(name)}
    streams = sorted({*plain, *topics})
    seen: dict[str, str] = {}
    for stream in streams:
        if (other := seen.setdefault(stream.lower(), stream)) != stream:
            raise OptionError(
                f"the views of {other} and {stream} would have one name; give each a pattern and a prefix"
            )
    views = {prefix + stream: stream for stream in streams}
    key = f"bookkeeper.views.{hashlib.sha256(json.dumps([uri, pattern, prefix]).encode()).hexdigest()[:16]}"
    earlier = json.loads(spark.conf.get(key, None) or "[]")
    for view in earlier:
        if view not in views:
            spark.catalog.dropTempView(view)
    spark.conf.set(key, json.dumps(list(views)))
    for view, stream in views.items():
        source = {"uri": uri, "topic" if stream in topics else "stream": stream}
        rows = spark.read.format("bookkeeper").options(**given).options(**source).load()
        rows.createOrReplaceTempView(_quoted(view))
    return views


def _quoted(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"
