"""The former place of `bookkeeper.processes.cluster`, for scripts that also run with earlier releases."""

from ...processes.cluster import BookieProcess, ClusterError, LocalCluster

__all__ = ["BookieProcess", "ClusterError", "LocalCluster"]
