"""The records that a cluster keeps about itself: its format level, the state of its machines, and its restores."""
