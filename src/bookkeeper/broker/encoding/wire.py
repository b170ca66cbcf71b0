"""The types of decoded requests, under Kafka's struct names: `wire.FetchRequest`, `wire.FetchPartition` and so on.

To mypy, each is a read-only `TypedDict` with the untagged fields of all versions; `reveal_type` lists them. The plugin
`tools/mypy_kafka.py` derives these types from the definitions that `messages` uses. At run time, each is `dict`.
"""

from typing import Any


def __getattr__(name: str) -> Any:
    if not name[:1].isupper():
        raise AttributeError(name)
    return dict
