"""A bookie's part in tiering: it evicts uploaded ledgers, and reads them from the bucket (spec tiering §10).

`link` follows the cluster's configuration, `records` and `blocks` supply `server.cold_reads`, and `service` runs the
reports and the evictions. Nothing here imports a bucket's libraries before the cluster has a bucket.
"""
