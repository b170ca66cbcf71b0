"""A mypy plugin that gives each name in `bookkeeper.broker.encoding.wire` the type of the Kafka struct with that name.

It reads the message definitions that the broker decodes with, so no layout is declared twice. It does not import
`bookkeeper`, because mypy must also run on a package that fails to import.
"""

import re
import runpy
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import kafka
from kafka.protocol import admin, consumer, metadata, producer, sasl
from mypy.plugin import AnalyzeTypeContext, Plugin
from mypy.types import AnyType, NoneType, Type, TypedDictType, TypeOfAny, UnionType

__version__ = kafka.__version__  # mypy discards its cache when this changes

Definition = dict[str, Any]

REQUESTS: dict[str, Definition] = {
    name: each.json
    for module in (admin, consumer, metadata, producer, sasl)
    for name, each in vars(module).items()
    if name.endswith("Request") and hasattr(each, "json")
}
_OWN = runpy.run_path(str(Path(__file__).parents[1] / "src/bookkeeper/broker/network/definitions.py"))["DEFINITIONS"]
REQUESTS |= {name: each for name, each in _OWN.items() if name.endswith("Request")}
SCALARS = {
    "bool": "bool",
    "string": "str",
    "float64": "float",
    **dict.fromkeys(["int8", "int16", "int32", "int64", "bitfield"], "int"),
    **dict.fromkeys(["bytes", "records", "uuid"], "bytes"),
}


def fields(struct: Definition) -> dict[str, Definition]:
    """Return a struct's fields by their keys in a decoded message."""
    untagged = (each for each in struct.get("fields", ()) if "tag" not in each)
    return {re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", each["name"]).lower(): each for each in untagged}


def is_nullable(field: Definition) -> bool:
    return field.get("nullableVersions", "none") != "none"


def _structs(name: str, struct: Definition) -> Iterator[tuple[str, Definition]]:
    """Yield a struct and those nested in it, with their names."""
    yield name, struct
    prefix = "Incremental" if name.startswith("Incremental") else ""  # Kafka reuses the names of AlterConfigs
    for field in fields(struct).values():
        if "fields" in field:
            yield from _structs(prefix + field["type"].removeprefix("[]"), field)


def _struct_type(struct: Definition, context: AnalyzeTypeContext) -> Type:
    named, items = context.api.named_type, {}
    for key, field in fields(struct).items():
        element = field["type"].removeprefix("[]")
        item = _struct_type(field, context) if "fields" in field else named(f"builtins.{SCALARS[element]}", [])
        if field["type"].startswith("[]"):
            item = named("typing.Sequence", [item])
        items[key] = UnionType([item, NoneType()]) if is_nullable(field) else item
    return TypedDictType(items, set(items), set(items), named("typing._TypedDict", []))


def _analyze(name: str, context: AnalyzeTypeContext) -> Type:
    found = [struct for request in REQUESTS.items() for each, struct in _structs(*request) if each == name]
    if len(found) != 1:
        context.api.fail(f'Kafka\'s requests have {len(found)} structs named "{name}"', context.context)
        return AnyType(TypeOfAny.from_error)
    return _struct_type(found[0], context)


class KafkaPlugin(Plugin):
    def get_type_analyze_hook(self, fullname: str) -> Callable[[AnalyzeTypeContext], Type] | None:
        module, _, name = fullname.rpartition(".")
        return partial(_analyze, name) if module == "bookkeeper.broker.encoding.wire" else None


def plugin(_version: str) -> type[Plugin]:
    return KafkaPlugin
