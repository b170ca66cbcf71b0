"""The stream, Spark sink and broker workloads. Each runs clients of its own in the combined workload."""
