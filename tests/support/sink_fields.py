"""The sink's records, built from lists."""

import pyarrow as pa

from bookkeeper.spark.writing.record_fields import Column, Fields
from bookkeeper.streams.formats.columns import HEADERS


def fields(values, keys=None, headers=None, times=None, **others):
    given = (values, pa.binary()), (keys, pa.binary()), (headers, HEADERS), (times, pa.int64())
    columns = [None if each is None else Column(pa.array(each, kind)) for each, kind in given]
    return Fields("value", *columns, **others)
