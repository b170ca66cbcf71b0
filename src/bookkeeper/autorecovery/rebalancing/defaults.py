"""The defaults of a rebalancing, which commands and `Admin` show without loading the rebalancer."""

DEFAULT_TOLERANCE = 0.1
DEFAULT_RATE = 16_000_000
