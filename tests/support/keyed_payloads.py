"""Random payloads of a keyed stream, and a plain reading of their format (spec streams §15.8) to check the parser."""

import io

from bookkeeper import KeyedRecord
from bookkeeper.streams.formats.keyed_fields import MAGIC


def random_record(rng):
    def data():
        return rng.choice([None, b"", rng.randbytes(3), rng.randbytes(rng.choice([126, 127, 128, 300]))])

    headers = [(rng.choice(["", "trace", "é", "n" * 130]), data()) for _ in range(rng.choice([0, 0, 1, 3]))]
    time = rng.choice([None, 0, -1, 1_700_000_000_000 + rng.randrange(100), 1 << 59])
    return KeyedRecord(data(), data(), tuple(headers), time)


def random_payload(rng):
    """Return a payload that is well-formed about half of the time."""
    payload = bytearray(random_record(rng).encode())
    at = rng.randrange(min(len(payload), 24))
    match rng.randrange(8):
        case 0:
            payload[at] = rng.choice([0, 1, 2, 15, 16, 128, 255])
        case 1:
            del payload[rng.choice([at, rng.randrange(len(payload))]) :]
        case 2:
            payload[at : at + 1] = bytes([payload[at] | 128, *[128] * rng.randrange(6), 0])  # pads a varint
        case 3:
            payload[3] ^= 1 << rng.randrange(4)
    return bytes(payload)


def expected_record(payload):
    """Return the fields that readers must see."""
    source = io.BytesIO(payload)

    def take(size):
        if len(data := source.read(size)) < size:
            raise ValueError
        return data

    def varint():
        value = 0
        for shift in range(0, 35, 7):
            (byte,) = take(1)
            value |= (byte & 127) << shift
            if byte < 128:
                return value
        raise ValueError

    def header():
        name = take(varint()).decode()
        size = varint()
        return name, take(size - 1) if size else None

    try:
        if take(3) != MAGIC or (flags := take(1)[0]) > 15:
            raise ValueError
        time = int.from_bytes(take(8), signed=True) if flags & 4 else None
        key = take(varint()) if flags & 1 else None
        headers = tuple(header() for _ in range(varint())) if flags & 2 else ()
        value = source.read()
        if flags & 8 and value:
            raise ValueError
    except ValueError:
        return KeyedRecord(payload)
    return KeyedRecord(None if flags & 8 else value, key, headers, time)


def records_of(spans):
    """Return the records in the columns of `KeyedSpans`."""
    columns = spans.values(), spans.keys(), spans.headers(), spans.times()
    for column in columns:
        column.validate(full=True)
    return [
        KeyedRecord(value, key, tuple((each["key"], each["value"]) for each in headers or ()), time)
        for value, key, headers, time in zip(*(column.to_pylist() for column in columns), strict=True)
    ]
