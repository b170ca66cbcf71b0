"""Reads a stream, and says what is in it (spec streams §9, §11).

reader         reads a stream
records        what readers return
starts         where a reader starts
buffer         a reader's position and prefetched records
scan           one pass over the segments
history        records from ledgers or offloaded files
cursor         what the list of segments says of a position
search         finds records in a segment
subscriptions  positions that readers keep with the stream
right          the right to read alone, or for a subscriber
verify         whether a stream is whole
queries        what a stream holds: its first and last record, how many
"""
