"""Puts a cluster that this code created into the state in which an earlier release leaves it."""


async def forget_format_level(client):
    """Call this before the first topic, ACL or user is stored."""
    store = client.context.driver
    await store.tree.delete(f"{await store.cluster_directory()}/formats")
