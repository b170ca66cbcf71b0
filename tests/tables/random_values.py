"""Random rows and change events in each encoding of the table job, with a share of unusual and bad values."""

import base64
import io
import json
from typing import NamedTuple

import fastavro
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format, timestamp_pb2, wrappers_pb2

PLACEHOLDER = "__debezium_unavailable_value"
TIME, DATA = "io.debezium.time.", "org.apache.kafka.connect.data."
MICROS = [0, -1, 1_700_000_000_123_456], [1 << 62, -(1 << 63), (1 << 63) - 1, 253_402_300_800_000_000]
MILLIS = [0, -1, 1_700_000_000_123], [1 << 55, -62_135_596_800_001, 253_402_300_799_999]
UNSCALED = (
    [b"\x01", b"\xff", b"\x04\xd2", b"\x80" + bytes(7), b"\x01" * 9, b"\xfe" * 15],
    [b"", b"\x7f" * 16, b"\0" * 17],
)


class Kind(NamedTuple):
    """A field's type. Its values are those that Avro stores, before any logical type."""

    connect: dict
    avro: object
    usual: list
    unusual: list


def named(connect, avro, name, values, **parameters):
    own = {"type": avro, "connect.name": name, "connect.parameters": parameters}
    return Kind({"type": connect, "name": name, "parameters": parameters}, own, *values)


def logical(connect, avro, name, values, **more):
    return Kind({"type": connect}, {"type": avro, "logicalType": name, **more}, *values)


TEXTS = ["", "plain", 'é "quoted"\n', "😀"], [PLACEHOLDER, "1" * 1200, "x" * 1200]
ZONED = (
    ["2024-01-02T03:04:05Z", "1969-12-31T23:59:59.999999999+01:30", "2024-01-02T03:04:05.5-11:00"],
    ["infinity", "0001-01-01T00:00:00Z", "+12024-01-01T00:00:00Z", "2023-02-29T00:00:00Z", "soon", PLACEHOLDER],
)
SCALARS = [
    Kind({"type": "int32"}, "int", [0, -7, (1 << 31) - 1], [-(1 << 31), 1 << 31]),
    Kind({"type": "int64"}, "long", [0, -7, 1 << 40], [1 << 60, -(1 << 63), (1 << 63) - 1]),
    Kind({"type": "float"}, "float", [0.5, -0.0, 0.1, 3], [1e-45, 3e38]),
    Kind({"type": "double"}, "double", [0.1 + 0.2, -0.0, 1e21, 1.5e-7, 7], [1e300, 5e-324, 1 << 60, float("inf")]),
    Kind({"type": "boolean"}, "boolean", [True, False], [True]),
    Kind({"type": "string"}, "string", *TEXTS),
    Kind({"type": "bytes"}, "bytes", [b"", b"\xff\0"], [PLACEHOLDER.encode(), bytes(1200)]),
    Kind({"type": "string"}, {"type": "enum", "name": "State", "symbols": ["NEW", "OLD"]}, ["NEW", "OLD"], ["OLD"]),
    Kind({"type": "bytes"}, {"type": "fixed", "name": "Pair", "size": 2}, [b"ab", b"\0\0"], [b"\xff\xff"]),
    named("int32", "int", TIME + "Date", ([0, -1, 19_000], [(1 << 31) - 1, -(1 << 31)])),
    named("int64", "long", TIME + "MicroTimestamp", MICROS),
    named("int64", "long", TIME + "NanoTimestamp", MICROS),
    named("int64", "long", DATA + "Timestamp", MILLIS),
    named("int64", "long", TIME + "MicroTime", ([0, 3_723_000_001], [-1, 1 << 50])),
    named("string", "string", TIME + "ZonedTimestamp", ZONED),
    named("string", "string", TIME + "IsoDate", (["2024-02-29Z"], ["2023-02-29Z", "infinity"])),
    named("bytes", "bytes", DATA + "Decimal", UNSCALED, scale="2"),
    named("bytes", "bytes", DATA + "Decimal", UNSCALED, scale="40"),
    logical("int32", "int", "date", ([0, -719_162, 2_932_896], [-719_163, 2_932_897])),
    logical("int64", "long", "timestamp-millis", MILLIS),
    logical("int64", "long", "local-timestamp-micros", MICROS),
    logical("int32", "int", "time-millis", ([0, 3_723_001], [-1, 86_400_000])),
    logical("string", "string", "uuid", (["6F9619FF-8B86-D011-B42D-00C04FC964FF"], ["no uuid"])),
    logical("bytes", "bytes", "decimal", UNSCALED, precision=38, scale=3),
    logical("bytes", "bytes", "decimal", ([b"\x01", b"\xfc\x19"], [b"\x03\xe8", b"\x03\xe9"]), precision=3, scale=1),
]


def random_kind(rng, scalar, name):
    """Return a scalar, or a collection or struct of it."""
    some = [[rng.choice(scalar.usual) for _ in range(count)] for count in (0, 1, 3)]
    rare = [[each] for each in scalar.unusual] + [scalar.usual[:1] * 150, [None]]
    item = scalar.connect | {"optional": True}
    match rng.randrange(8):
        case 0:
            return Kind({"type": "array", "items": item}, {"type": "array", "items": [scalar.avro, "null"]}, some, rare)
        case 1:
            usual, unusual = (
                [{f"k{n}": each for n, each in enumerate(items)} for items in lists] for lists in (some, rare)
            )
            connect = {"type": "map", "keys": {"type": "string"}, "values": item}
            marked = [{PLACEHOLDER: PLACEHOLDER}] * (scalar.avro == "string")
            return Kind(connect, {"type": "map", "values": ["null", scalar.avro]}, usual, unusual + marked)
        case 2:
            avro = {"type": "record", "name": f"Of_{name}", "fields": [{"name": "inner", "type": scalar.avro}]}
            values = ([{"inner": each} for each in values] for values in (scalar.usual, scalar.unusual))
            return Kind({"type": "struct", "fields": [item | {"field": "inner"}]}, avro, *values)
    return scalar


SOURCES = {
    "postgresql": {"lsn": "long", "sequence": "string"},
    "mysql": {"file": "string", "pos": "long"},
    "oracle": {"scn": "string"},
    "other": {},
}


class Table:
    """A source table with random columns. A share `rate` of its values and events is unusual."""

    def __init__(self, rng, rate):
        self.rng, self.rate, self.number = rng, rate, 0
        self.kinds = {f"c{n}": random_kind(rng, each, f"c{n}") for n, each in enumerate(rng.sample(SCALARS, 5))}
        self.kinds["text"] = Kind({"type": "string"}, "string", *TEXTS)
        self.source = {"name": "string", "table": "string", "ts_ms": "long", "txId": "long"}
        self.source |= SOURCES[rng.choice(["postgresql", "postgresql", *SOURCES])]
        self.has_before = rng.random() < 0.3

    def choose(self, usual, unusual):
        return self.rng.choice(unusual if self.rng.random() < self.rate else usual)

    def row(self):
        return {name: self.choose([*kind.usual, None], kind.unusual) for name, kind in self.kinds.items()}

    def flattened(self):
        return self.row() | {"__op": self.rng.choice("uur"), "__deleted": self.rng.choice(["false", "false", "true"])}

    def event(self):
        self.number += 1
        operation = self.choose("cuuurd", ["t", "m", None])
        source = {
            "name": "shop",
            "table": self.choose(["orders", "orders", "archive"], [None]),
            "ts_ms": self.choose([self.number], [-1, None]),
            "txId": self.number,
            "lsn": self.choose([100 * self.number], [-1, None]),
            "sequence": self.choose([f'[null,"{self.number}"]'], ["[", None]),
            "file": self.choose([f"binlog.{self.number // 50:06}"], ["", "other", None, f"binlog.{1 << 23}"]),
            "pos": self.choose([self.number], [-1, 1 << 41, None]),
            "scn": self.choose([str(self.number)], ["x", None]),
        }
        has_before = operation == "d" or (self.has_before and operation == "u")
        return {
            "before": self.choose([self.row() if has_before else None], [None, self.row()]),
            "after": self.choose([None if operation == "d" else self.row()], [None]),
            "source": self.choose([{name: source[name] for name in self.source}], [None]),
            "op": operation,
            "transaction": self.rng.choice([None, {"id": "7"}]),
        }

    def schemas(self, form):
        """Return the schemas for Connect and Avro of the values of the method `form`."""

        def struct(name, kinds):
            connect = [each.connect | {"field": key, "optional": True} for key, each in kinds.items()]
            avro = [{"name": key, "type": ["null", each.avro]} for key, each in kinds.items()]
            own = {"connect.name": name} if form != "row" else {}
            return Kind(
                {"type": "struct", "name": name, "fields": connect},
                {"type": "record", "name": name, "fields": avro} | own,
                [],
                [],
            )

        plain = {"string": Kind({"type": "string"}, "string", [], []), "long": Kind({"type": "int64"}, "long", [], [])}
        added = dict.fromkeys(["__op", "__deleted"] * (form == "flattened"), plain["string"])
        row = struct("shop.Value", self.kinds | added)
        if form != "event":
            return row[:2]
        source = struct("Source", {name: plain[kind] for name, kind in self.source.items()})
        others = {"source": source, "op": plain["string"], "transaction": struct("Block", {"id": plain["string"]})}
        return struct("Envelope", {"before": row, "after": row._replace(avro="shop.Value"), **others})[:2]

    def json(self, value):
        """Return a value as JSON. Some objects lack a field, or have it in another place or with another type."""

        def varied(value):
            if isinstance(value, list):
                return list(map(varied, value))
            if not isinstance(value, dict):
                return base64.b64encode(value).decode() if isinstance(value, bytes) else value
            members = [(name, varied(each)) for name, each in value.items()]
            changed = [(name, self.rng.choice([1, "1", 0.5, True, [], {}])) for name, _ in members[:1]]
            return dict(
                self.choose([members], [members[1:], members[::-1], changed + members[1:], [*members, ("new", 1)]])
            )

        layout = self.choose([{"separators": (",", ":")}], [{"indent": 1}, {"ensure_ascii": False}])
        return json.dumps(varied(value), **layout).encode()

    def damaged(self, value, start):
        """Return a value, or rarely a tombstone or the value with damage after the offset `start`."""
        at = self.rng.randrange(start, max(len(value), start + 1))
        byte = bytes([self.rng.choice([*b'",:{}[]-0e.\\ \n\0\2\x80\xff', self.rng.randrange(256)])])
        changed = [value[:at], value + byte, value[:at] + byte + value[at + 1 :], value[:at] + byte + value[at:]]
        return self.choose([value] * 15 + [None], [*changed, value[:at] + value[at + 1 :]])


def avro_encoder(schema):
    """Return what encodes values as they are, without converting or checking them for their logical types."""
    parsed = fastavro.parse_schema(
        json.loads(json.dumps(schema).replace("logicalType", "doc").replace('"int"', '"long"'))
    )

    def encode(value):
        fastavro.schemaless_writer(buffer := io.BytesIO(), parsed, value)
        return buffer.getvalue()

    return encode


PROTO = """
name: "order.proto" syntax: "proto3"
dependency: "google/protobuf/timestamp.proto" dependency: "google/protobuf/wrappers.proto"
enum_type { name: "State" value { name: "NEW" number: 0 } value { name: "OLD" number: 1 } }
message_type { name: "Empty" }
message_type {
  name: "Order"
  field { name: "id" number: 1 type: TYPE_UINT64 }
  field { name: "note" number: 2 type: TYPE_STRING oneof_index: 0 }
  field { name: "price" number: 3 type: TYPE_FLOAT oneof_index: 0 }
  field { name: "state" number: 4 type: TYPE_ENUM type_name: ".State" }
  field { name: "at" number: 5 type: TYPE_MESSAGE type_name: ".google.protobuf.Timestamp" }
  field { name: "count" number: 6 type: TYPE_MESSAGE type_name: ".google.protobuf.Int32Value" }
  field { name: "lines" number: 7 label: LABEL_REPEATED type: TYPE_MESSAGE type_name: ".Order.Line" }
  field { name: "first" number: 8 type: TYPE_MESSAGE type_name: ".Order.Line" }
  field { name: "parent" number: 9 type: TYPE_MESSAGE type_name: ".Order" }
  field { name: "mark" number: 10 type: TYPE_MESSAGE type_name: ".Empty" }
  field { name: "stock" number: 11 label: LABEL_REPEATED type: TYPE_MESSAGE type_name: ".Order.StockEntry" }
  oneof_decl { name: "either" }
  nested_type {
    name: "Line" field { name: "sku" number: 1 type: TYPE_BYTES } field { name: "gift" number: 2 type: TYPE_BOOL }
  }
  nested_type {
    name: "StockEntry" options { map_entry: true }
    field { name: "key" number: 1 type: TYPE_STRING } field { name: "value" number: 2 type: TYPE_SINT64 }
  }
}
"""


def protobuf_schema():
    """Return a schema as a registry serves it, and what makes a random value of it, with its message index."""
    file, pool = text_format.Parse(PROTO, descriptor_pb2.FileDescriptorProto()), descriptor_pool.DescriptorPool()
    for module in timestamp_pb2, wrappers_pb2:
        pool.AddSerializedFile(module.DESCRIPTOR.serialized_pb)
    pool.Add(file)
    order = message_factory.GetMessageClass(pool.FindMessageTypeByName("Order"))
    line = {"sku": b"\xff", "gift": True}
    choices = {
        "id": [1, (1 << 64) - 1], "note": ["", "é"], "price": [0.1], "state": [1, 7], "count": [{}, {"value": -1}],
        "at": [{"seconds": -5, "nanos": 1999}] * 30 + [{"seconds": 1 << 62}], "lines": [[line, {}]],
        "first": [line, {}], "parent": [{"id": 2}], "mark": [{}], "stock": [{"b": -1, "a": 2}],
    }  # fmt: skip

    def value(rng):
        fields = {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.5}
        return b"\2\2" + order(**fields).SerializeToString()

    return {"schemaType": "PROTOBUF", "schema": base64.b64encode(file.SerializeToString()).decode()}, value


_KEY_FILE = text_format.Parse(
    """name: "key.proto" syntax: "proto3" message_type {
      name: "Key" field { name: "id" number: 1 type: TYPE_INT64 } field { name: "area" number: 2 type: TYPE_STRING }
    }""",
    descriptor_pb2.FileDescriptorProto(),
)
PROTOBUF_KEY = {"schemaType": "PROTOBUF", "schema": base64.b64encode(_KEY_FILE.SerializeToString()).decode()}
_KEY = message_factory.GetMessages([_KEY_FILE], descriptor_pool.DescriptorPool())["Key"]


def protobuf_key(rng):
    return b"\0" + _KEY(id=rng.choice([0, -5, 1 << 62]), area=rng.choice([*TEXTS[0], "eu", "\x7f"])).SerializeToString()
