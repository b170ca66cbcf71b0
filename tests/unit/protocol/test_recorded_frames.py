"""Every frame recorded between Java's client and Java bookies: decoded, and encoded back to the same bytes."""

from __future__ import annotations

from types import ModuleType

import pytest

from bookkeeper.protocol import v2, v3
from bookkeeper.protocol.codec import split_acks
from bookkeeper.protocol.digest import digest_for
from bookkeeper.protocol.frames import FrameSplitter, version_of
from bookkeeper.protocol.messages import (
    HeaderOnlyResponse,
    ReadResponse,
    UnsupportedRequest,
)
from bookkeeper.types import DigestType
from tests.support.wire import Recorded, recorded

CODECS = {2: v2, 3: v3}
FRAMES = [(CODECS[version], item) for version in (2, 3) for item in recorded(version)]


@pytest.mark.parametrize(("codec", "item"), FRAMES, ids=lambda value: "" if isinstance(value, Recorded) else None)
def test_a_recorded_frame_is_encoded_back_to_the_same_bytes(codec: ModuleType, item: Recorded) -> None:
    assert version_of(item.body) == item.version
    if item.is_request:
        request = codec.decode_request(item.body)
        assert not isinstance(request, UnsupportedRequest)
        assert codec.encode_request(request) == item.frame
    else:
        response = codec.decode_response(item.body)
        assert not isinstance(response, HeaderOnlyResponse)
        assert codec.encode_response(response) == item.frame


@pytest.mark.parametrize("version", [2, 3])
def test_a_recorded_tour_goes_through_the_client_splitter_whole(version: int) -> None:
    frames = [item.frame for item in recorded(version) if not item.is_request]
    stream = b"".join(frames)
    for step in (1, 7, 28, 100, len(stream)):
        splitter = FrameSplitter()
        acks = bodies = 0
        for at in range(0, len(stream), step):
            some_acks, some_bodies = split_acks(version, splitter.feed(stream[at : at + step]))
            acks += len(some_acks)
            bodies += len(some_bodies)
        assert acks + bodies == len(frames)
        assert acks > 0


def test_recorded_entries_verify() -> None:
    digest = digest_for(DigestType.CRC32C, b"")
    verified = 0
    for item in recorded(2):
        if not item.is_request and isinstance(read := v2.decode_response(item.body), ReadResponse) and read.entry:
            entry_id = None if read.entry_id == -1 else read.entry_id
            lac, length, payload = digest.verify(read.ledger_id, entry_id, read.entry)
            assert lac >= -1
            assert length >= len(payload)
            verified += 1
    assert verified > 0


def test_the_splitter_cuts_a_recorded_stream_into_its_frames() -> None:
    items = recorded(3)
    assert FrameSplitter().feed(b"".join(item.frame for item in items)) == [item.body for item in items]
