"""The mode `latest`, in which a table has one row per key."""
