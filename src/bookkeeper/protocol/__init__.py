"""Wire formats: bytes to messages and back, without I/O.

messages      what clients and bookies say to each other, however it is written
batches       adds, acknowledgements and reads in columns
codec         batches to bytes and back, in either version: the data path
v2            fixed binary layouts; v2_bulk has the loops for `codec`
v3/           protobuf messages; schema describes them
frames        messages cut out of a byte stream
large_frames  which requests may be large, told by how they begin
protobuf      its numbers and fields by hand, for all rooms
limits        how large an entry may be
entry         the packaged entry
digest        its check sum, or its message authentication code; checked_entries has the loops
auth          what AUTH messages carry
availability  which entries of a ledger a bookie holds
"""
