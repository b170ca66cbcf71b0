"""Typed rows: each record is one row in Avro's single-object encoding (spec streams §15.9).

types    column types, their Avro schemas, and the rules of evolution
values   conversions between Avro's primitive values, Python and JSON
schema   the schema versions of a stream; encodes and decodes single rows with fastavro
vectors  the same encoding for whole columns; needs numpy and pyarrow
arrow    record batches to and from records; needs numpy and pyarrow
"""
