"""Checks of a bookie's settings: at startup, and by `bookkeeper config check`."""
