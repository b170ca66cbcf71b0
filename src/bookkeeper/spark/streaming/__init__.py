"""The Spark source for streams, and `readStream` for raw ledgers (spec streams §17.3 to §17.5).

On Spark's driver, a planner chooses offsets and splits the data between them into partitions. Tasks read those as Arrow
batches. What a position means in a stream is decided by `streams.reading.seek`, as for every other reader.
"""
