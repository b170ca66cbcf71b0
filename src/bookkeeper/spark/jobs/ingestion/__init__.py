"""The parts of the ingest job. Only `frames`, `native` and `records` need a Spark session.

A run lists the source (`listing`), fingerprints the files that its `checkpoint` does not know (`survey`), and decides
which of their rows are new (`rule`). It finds their `columns` and compares them with the stream's (`matching`).
Tasks then read parts of files (`scanning`) and convert the values (`casting`), and `records` shapes them for the sink.
"""
