"""Rolls a restored metadata store forward from the labels that the bookies hold (spec metadata §12.11)."""
