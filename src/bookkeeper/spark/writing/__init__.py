"""The Spark sink, which writes each batch to streams and topics exactly once (spec streams §17.6)."""
