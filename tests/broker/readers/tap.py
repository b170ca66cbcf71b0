"""A proxy in front of a broker that notes every Fetch request."""

import asyncio
import struct
from collections import defaultdict
from contextlib import closing, suppress
from typing import NamedTuple

from bookkeeper.broker.encoding.codec import Decoder
from bookkeeper.broker.network.messages import KEYS, find_api


class Fetch(NamedTuple):
    offset: int
    max_wait_ms: int


class Tap:
    def __init__(self, broker_port):
        self.broker_port = broker_port
        self.topics = {}
        """Names by id, which the caller fills in."""
        self.fetches = defaultdict(list)
        """By client id, topic and partition."""

    async def serve(self, reader, writer):
        with suppress(OSError), closing(writer):
            responses, requests = await asyncio.open_connection("127.0.0.1", self.broker_port)
            with closing(requests):
                await asyncio.gather(self._copy(reader, requests, self._note), self._copy(responses, writer))

    async def _copy(self, reader, writer, note=None):
        with suppress(OSError, asyncio.IncompleteReadError), closing(writer):
            while True:
                frame = await reader.readexactly(int.from_bytes(size := await reader.readexactly(4)))
                if note:
                    note(frame)
                writer.write(size + frame)
                await writer.drain()

    def _note(self, frame):
        key, version = struct.unpack_from(">hh", frame)
        if key == KEYS["Fetch"]:
            api = find_api(key, version)
            decoder = Decoder(frame, 8, len(frame), api.flexible)
            client, body = decoder.client_id(), decoder.struct(api.request)
            for topic in body["topics"]:
                name = topic["topic"] or self.topics[topic["topic_id"]]
                for each in topic["partitions"]:
                    self.fetches[client, name, each["partition"]].append(
                        Fetch(each["fetch_offset"], body["max_wait_ms"])
                    )
