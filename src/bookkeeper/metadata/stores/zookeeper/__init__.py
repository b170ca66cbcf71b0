"""The metadata driver for ZooKeeper, with Java's node layout (spec metadata §4, §5, §7 to §10, §12.4)."""

from .driver import ZooKeeperDriver

__all__ = ["ZooKeeperDriver"]
