"""Adapts to differences between the supported versions of PySpark."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING

import pyspark

from .errors import MissingRequirementError

HAS_DATA_SOURCES = find_spec("pyspark.sql.datasource") is not None
"""Spark 3.5 has no Python data sources. Only the table job runs there."""
HAS_ADMISSION_CONTROL = find_spec("pyspark.sql.streaming.datasource") is not None
"""Since 4.2, a streaming source learns where a batch starts, and can limit it."""

if TYPE_CHECKING or HAS_ADMISSION_CONTROL:
    from pyspark.sql.streaming.datasource import SupportsTriggerAvailableNow as SupportsTriggerAvailableNow
else:
    SupportsTriggerAvailableNow = object

if TYPE_CHECKING or HAS_DATA_SOURCES:
    from pyspark.sql import datasource
    from pyspark.sql.datasource import InputPartition as InputPartition

    if TYPE_CHECKING or hasattr(datasource, "DataSourceStreamArrowWriter"):
        from pyspark.sql.datasource import DataSourceStreamArrowWriter as DataSourceStreamArrowWriter
    else:

        class DataSourceStreamArrowWriter(datasource.DataSourceStreamWriter, datasource.DataSourceArrowWriter):
            """Spark 4.0 passes Arrow batches to any `DataSourceArrowWriter`, also in a streaming query."""

else:
    InputPartition = object


def require_streaming_source() -> None:
    if not HAS_ADMISSION_CONTROL:
        raise MissingRequirementError(
            f"readStream needs Spark 4.2 or newer, and this is {pyspark.__version__}; use Spark's Kafka connector with "
            "the broker, or spark.read with startingOffsets and endingOffsets"
        )
