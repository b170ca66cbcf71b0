"""An asyncio interface to one ZooKeeper session, built on kazoo (spec metadata §11, §12.3)."""
