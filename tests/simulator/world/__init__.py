"""The simulated environment: machines, disks, network and metadata store, driven by one clock and one seed.

It implements `bookkeeper.runtime`, so unmodified bookies and clients run in it.
"""
