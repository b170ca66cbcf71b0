"""A cluster's bucket: the objects of its ledgers, and which cluster owns them (spec tiering)."""
