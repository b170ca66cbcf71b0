"""The records that a cluster keeps about itself, on any store: its format level, its machines' state and its restores."""
