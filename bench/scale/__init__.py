"""What operations cost as a bookie or a stream grows.

Bookies have default settings, except that passes run only on request and compaction is not throttled. They are built
once, below `--directory`; at the default sizes that takes 8 GB. Reads find the files in the page cache if they fit.
"""

from . import bookies, metadata, streams

PARTS = {
    "bookies": bookies.by_size,
    "layouts": bookies.by_layout,
    "streams": streams.by_segments,
    "metadata": metadata.by_topics,
}
