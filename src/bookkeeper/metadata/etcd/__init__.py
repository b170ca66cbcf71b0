"""The etcd driver: `metadata.records` over Java's etcd key layout (spec metadata §6, §12.5).

driver        assembles the components
store         batches transactions, and maps sessions to leases
transaction   runs a transaction against a snapshot, and records what it read and wrote
commit        turns reads and writes into one request within etcd's limits
keys          the key layout
ids           the ledger id counter
watches       change notifications
connection    endpoints, TLS, authentication and errors
messages      the part of etcd's v3 API that is used
local_server  a server on loopback, for `localbookie` and tests
"""
