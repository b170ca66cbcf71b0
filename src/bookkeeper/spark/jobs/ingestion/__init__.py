"""The parts of the ingest job. Only `frames`, `native` and `records` need a Spark session.

reader_options  the reader options, and which of them need Spark's own reader
listing         the source's files in natural order, split into batches and tasks
checkpoint      which files are stored; `query_checkpoint` imports a streaming query's checkpoint
text            decompression, decoding and line splitting; standard library only
csv_dialect     the delimiter, title rows and header of a CSV file
csv_rows, json_rows, parquet_rows   the rows of one file
inference       column types that hold every value exactly
conversion      exact conversion of a value to its column's type
columns         the columns of a batch
scanning        a file as Arrow batches, with each row's line and problem
frames, native  a batch of files as a DataFrame, from `scanning` or from Spark's readers
records         from rows to the sink's columns: payload, key, event time and dead letters
"""
