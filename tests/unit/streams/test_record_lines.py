"""Records as JSON lines are what `json.dumps` writes for their fields."""

import base64
import json
import random

from bookkeeper import TopicRecord
from bookkeeper.namespace.tools.record_lines import json_line, topic_json_line
from bookkeeper.streams.reading.records import DecodedRecord, Record
from tests.support.keyed_payloads import random_record


def member(name, data):
    try:
        return {name: None if data is None else data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def line(row):
    return json.dumps(row, ensure_ascii=False).encode() + b"\n"


def test_any_record_gives_the_line_of_its_fields():
    rng = random.Random(1)
    for number in range(300):
        record = random_record(rng)
        value = rng.choice([record.value, 'é "quoted"\\\n\0\x7f😀'.encode()])
        payload = type(record)(value, record.key, record.headers, record.event_ms).encode()
        headers = [{"name": name} | member("value", content) for name, content in record.headers]
        fields = member("key", record.key) | member("value", value) | {"headers": headers}
        stored = {"position": "1/2/3", "txid": 7, "sequence": number} | member("data", payload)
        assert json_line(Record(payload, 7, number, 1, 2, 3)) == line(stored)
        timed = {"timestamp": record.event_ms}
        assert json_line(DecodedRecord(payload, 7, number, 1, 2, 3)) == line(stored | fields | timed)
        of_topic = TopicRecord(4, number, record.event_ms, record.key, value, record.headers)
        assert topic_json_line(of_topic) == line({"partition": 4, "offset": number} | timed | fields)
