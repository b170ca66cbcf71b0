"""The ingest job, which turns files and JDBC tables into records of a stream (docs/pipelines/ingest.md).

`job` runs it. A run lists the source (`files`), and decides with its `checkpoint` which rows are new (`kinds`). Tasks
then read parts of files (`parsing`), and `records` shapes their rows for the sink. Only `frames`, `native` and
`records` need a Spark session.
"""
