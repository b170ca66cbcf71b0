"""Decides which rows of the source files are new, with one rule for each value of `fileKind`."""
