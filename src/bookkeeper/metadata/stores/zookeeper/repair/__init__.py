"""The znodes of autorecovery: under-replication marks, locks, settings and the auditor election (spec metadata §9)."""
