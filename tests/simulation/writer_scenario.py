"""`namespace_on` under the path from which the Spark unit tests import it."""

from tests.simulator.workloads.streams.base import namespace_on

__all__ = ["namespace_on"]
