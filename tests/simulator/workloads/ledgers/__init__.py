"""The default workload: random client programs that use ledgers on a cluster under random faults."""
