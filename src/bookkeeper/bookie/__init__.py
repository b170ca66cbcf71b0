"""The bookie: the server that stores ledger entries.

An add arrives in `server`, goes into `storage`, and is acknowledged once `journal` has made it durable. `repair`
restores lost or damaged entries from other bookies, and `host` manages registration and disks. Start reading at
`bookie.Bookie`.
"""
