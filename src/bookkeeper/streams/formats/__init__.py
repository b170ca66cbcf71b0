"""Encoders and decoders for the records, entries and metadata of streams (spec streams §4, §5). No I/O."""
