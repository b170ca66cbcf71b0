"""The partitions that this broker leads: appends, reads and background work."""
