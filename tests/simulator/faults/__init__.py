"""The faults that a simulated run can inject, and the nemesis: the task that injects them according to a plan.

A fault is a function with the `plan.fault` decorator. Importing its module here registers it.
"""

from . import data_loss, disks, lasting, machines, network, operators, outages, processes, store

__all__ = ["data_loss", "disks", "lasting", "machines", "network", "operators", "outages", "processes", "store"]
