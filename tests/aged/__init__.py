"""A cluster with a long history, and the cost of every operation on it."""
