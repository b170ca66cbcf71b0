"""`make chaos`: faults, operator procedures and operator mistakes on a cluster of real processes.

The seed fixes the order of the scenarios and their random choices. Timing is real, so runs are similar, not identical.

proxy, disks, process, launcher   fault injection
ensemble, etcd, cluster           three ZooKeeper or etcd servers, four bookies with autorecovery, two client processes
workload, history, checker        what clients write, what was acknowledged, and whether it is still there
faults, procedures                the scenarios
campaign                          draws scenarios and checks after each
reverts                           disables a safeguard, to show that the campaign notices
"""
