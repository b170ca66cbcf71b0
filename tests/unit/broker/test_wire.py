"""The static types of requests: they match what the decoder returns, and mypy enforces them."""

import subprocess
import sys
from pathlib import Path

from bookkeeper.broker.encoding import wire
from bookkeeper.broker.network.messages import KEYS, VERSIONS, find_api
from tools import mypy_kafka

from .rig import simulated

HANDLER = """
from bookkeeper.broker.encoding import wire

def handle(body: wire.ProduceRequest, other: wire.ProduseRequest) -> int:
    print(body["topic_data"][0]["partition_data"][0]["indx"])
    print(body["transactional_id"].lower())
    return body["acks"]
"""


def test_mypy_reports_a_misspelt_struct_a_misspelt_field_and_an_unchecked_null(tmp_path):
    (handler := tmp_path / "handler.py").write_text(HANDLER)
    command = [sys.executable, "-m", "mypy", "--follow-imports=skip", f"--cache-dir={tmp_path}", handler, wire.__file__]
    result = subprocess.run(
        command, cwd=Path(mypy_kafka.__file__).parents[1], capture_output=True, text=True, check=False
    )
    errors = [line for line in result.stdout.splitlines() if ": error:" in line]
    assert len(errors) == 3, result
    for error, expected in zip(errors, ['"ProduseRequest"', '"indx"', '"None"'], strict=True):
        assert expected in error


def test_every_version_decodes_to_the_keys_and_nulls_of_its_type():
    def check(layout, struct):
        typed = mypy_kafka.fields(struct)
        assert {*layout.absent, *(field.name for field in layout.fields)} == set(typed)
        assert all(mypy_kafka.is_nullable(typed[key]) for key, default in layout.absent.items() if default is None)
        for field in layout.fields:
            assert mypy_kafka.is_nullable(typed[field.name]) or not field.nullable
            check(field, typed[field.name])

    for name, (low, high) in VERSIONS.items():
        for version in range(low, high + 1):
            check(find_api(KEYS[name], version).request, mypy_kafka.REQUESTS.get(f"{name}Request", {}))


@simulated()
async def test_each_handler_declares_the_request_type_of_its_api(k):
    """Handlers are found by name, so mypy cannot check this. One that ignores the body may accept any."""
    service = k.brokers.running["k1"].service
    for name, handler in {**service.handlers, "Produce": service.produce}.items():
        assert next(iter(handler.__annotations__.values())) in (f"Request[wire.{name}Request]", "Request[object]")
