"""Workloads that test writing from Spark to streams. The sink's code is real; drivers and executors are simulated."""
