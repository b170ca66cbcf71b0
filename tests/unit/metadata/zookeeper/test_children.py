"""The bulk decoder of child listings agrees with kazoo's."""

import pytest
from kazoo.protocol.serialization import GetChildren2, int_struct, stat_struct, write_string

from bookkeeper.metadata.stores.zookeeper.session.children import GetChildren


@pytest.mark.parametrize(
    "names",
    [
        [],
        ["a"],
        ["x" * size for size in range(1, 128)],
        ["a", "ü"],
        ["a", "x" * 200],
        ["x" * 256, "a"],
        ["a", "x" * 257],
    ],
)
def test_names_of_any_length_and_alphabet(names):
    data = b"header" + int_struct.pack(len(names)) + b"".join(map(write_string, names)) + stat_struct.pack(*range(11))
    assert GetChildren.deserialize(data, 6) == GetChildren2.deserialize(data, 6) == (names, tuple(range(11)))
