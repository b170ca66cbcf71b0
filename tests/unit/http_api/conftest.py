"""Shared fixtures."""

from tests.support.monitored import monitored

__all__ = ["monitored"]
