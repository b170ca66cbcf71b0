"""The settings of writers and of compaction. No I/O."""
