"""The type of record versions, which compare-and-set uses in every store."""

from __future__ import annotations

Version = int
"""Opaque; comparable only between two values of the same record."""

ANY: Version = -1
"""Matches any existing record; never returned."""
