"""Support for storing offloaded stream segments as Parquet files (spec streams §18)."""
