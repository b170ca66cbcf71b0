"""The life cycle of segments and their ledgers: numbering, creation, recovery and removal."""
