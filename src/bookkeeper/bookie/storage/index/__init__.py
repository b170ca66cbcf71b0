"""The index interface, and the two databases that implement it for DbLedgerStorage (spec bookie-storage §6).

api          what every engine implements
db           both databases behind that interface
locations    (ledger, entry) -> where in the entry logs
ledgers      attributes of ledgers: fence, key, limbo
ledger_data  keys and values of the latter
rebuild      locations built anew from the entry logs
"""
