"""Puts a cluster that this code created into the state in which an earlier release leaves it."""

import json

from bookkeeper.metadata.tree import Delete
from bookkeeper.topics.growth import Growths
from bookkeeper.topics.lists import LargeTable
from bookkeeper.topics.parts import parts_directory
from bookkeeper.topics.tables import encode_table
from bookkeeper.topics.topic import encode_topics
from bookkeeper.topics.topic_list import TopicList
from bookkeeper.topics.upgrade import lists_of


async def set_format_level(client, level):
    """Level 0 is that of Java and of releases up to 0.4.0. Namespaces that have passed their check do not notice."""
    store = client.context.driver
    path = f"{await store.cluster_directory()}/formats"
    await store.tree.make(path)
    if level:
        await store.tree.write(path, b'{"v": 1, "level": %d}' % level)
    else:
        await store.tree.delete(path)


async def store_lists_whole(namespace):
    """Store each list in one record, as releases up to 0.4.0 did. Nothing else may change the lists meanwhile."""
    tree = namespace.context.tree
    for shared in lists_of(namespace):
        _, contents = await shared.load()
        if contents.split:
            await tree.write(shared.path, _whole_form(shared, contents.value))
            await tree.commit([Delete(f"{parts_directory(shared.path)}/{name}") for name in contents.parts])


def _whole_form(shared, value):
    match shared:
        case TopicList():
            return encode_topics(value)
        case LargeTable():
            return encode_table(value)
        case Growths():
            return json.dumps({"v": 1, "growths": value.growths}).encode()
    return shared._encode(value)
