"""The job that keeps a Delta or Iceberg table up to date with a topic or stream (docs/pipelines/tables.md).

`job` schedules one `pipeline` per table. That plans a batch (`source`), has `tasks` decode its records (`serde`), and
commits the rows together with the job's `state` (`batches`, `upsert`, `formats`). Only `job` and `runner` use PySpark.
"""
