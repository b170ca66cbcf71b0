"""Decodes the keys and values of records into rows: JSON, Avro, Protobuf, Connect's JSON and Debezium's events."""
