"""Metadata as tables: `spark.read.format("bookkeeper").option("table", "ledgers")` (spec streams §17.2)."""
