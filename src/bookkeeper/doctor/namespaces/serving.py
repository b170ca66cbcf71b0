"""Checks that clients can use the running brokers, by connecting to them and reading their reports. Writes nothing."""

from __future__ import annotations

import asyncio
import ipaddress
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from ... import Namespace
from ...errors import BookKeeperError, text_of
from ...runtime import Runtime
from ...security.tls import client_hello
from ...topics.groups import partition_of_group, read_groups
from ...topics.members import Endpoint, Node, read_brokers
from ...topics.reports import BrokerReport, BrokerReports
from ...topics.topic import OFFSETS_TOPIC, Topic
from ..findings import Finding, Severity
from ..wording import counted, examples

PROBE_SECONDS = 5.0
GROUPS_SECONDS = 5.0

API_VERSIONS = bytes.fromhex("00000010 0012 0000 00000000 0006") + b"doctor"
"""A request that needs no credentials."""


async def serving_findings(
    namespace: Namespace, topics: Mapping[str, Topic], brokers: Mapping[int, Node]
) -> list[Finding]:
    """Report the partitions and groups that have a leader, but cannot be used. Raises `MetadataError`."""
    path, reports = namespace.path, await BrokerReports(namespace).read()
    found = [*_cut_off(path, reports)]
    registered = {node.path for node in brokers.values()}
    if failing := [each for each in reports if each.failing and each.registration in registered]:
        groups = await _groups_by_stream(namespace, topics.get(OFFSETS_TOPIC))
        found += (finding for each in failing for finding in _failing(path, each, groups))
    errors = await asyncio.gather(*(_connect_to_any(namespace.context.runtime, node) for node in brokers.values()))
    if any(errors):
        remaining = (await read_brokers(namespace)).values()
        silent = (
            (node, each) for node, each in zip(brokers.values(), errors, strict=True) if each and node in remaining
        )
        found += (_unreachable(path, topics, node, each) for node, each in silent)
    return found


def _cut_off(path: str, reports: Sequence[BrokerReport]) -> Iterator[Finding]:
    for report in reports:
        if report.is_cut_off and (not report.registration or any(map(report.is_worse_than, reports))):
            result = "" if report.registration else ", and has given its partitions and groups to the other brokers"
            yield Finding(
                "broker-cut-off",
                Severity.WARNING,
                f"broker {report.address} of {path} cannot reach the bookies {examples(report.unreached)}{result}",
                "check the firewall, routes and certificates between them. The broker resumes by itself",
            )


async def _groups_by_stream(namespace: Namespace, offsets: Topic | None) -> dict[str, list[str]]:
    groups = defaultdict(list)
    with suppress(BookKeeperError, TimeoutError):  # the finding then names only the stream
        async with asyncio.timeout(GROUPS_SECONDS):
            if offsets is not None:
                for name in await read_groups(namespace):
                    groups[offsets.stream(partition_of_group(name, len(offsets.leaders)))].append(name)
    return groups


def _failing(path: str, report: BrokerReport, groups: Mapping[str, list[str]]) -> Iterator[Finding]:
    advice = (
        "remove that cause, which the other findings or the broker's log explain. Clients then resume by themselves"
    )
    logs = sorted(name for name in report.reasons if name.startswith(f"{OFFSETS_TOPIC}/"))
    if partitions := sorted(report.reasons.keys() - logs):
        what = (
            f"broker {report.address} cannot serve {counted(report.failing - len(logs), 'partition')} in {path}: "
            f"{examples(partitions)} ({report.reasons[partitions[0]]})"
        )
        yield Finding("partitions-failing", Severity.DANGER, what, advice)
    if logs:
        names = [name for each in logs for name in groups.get(each) or [f"those in {each}"]]
        what = (
            f"broker {report.address} cannot store the commits and members of groups in {path}: {examples(names)} "
            f"({report.reasons[logs[0]]})"
        )
        yield Finding("groups-failing", Severity.DANGER, what, advice)


class _Probe(asyncio.Protocol):
    def __init__(self) -> None:
        self.ended, self.responded = asyncio.Event(), False

    def data_received(self, _data: bytes) -> None:
        self.responded = True
        self.ended.set()

    def connection_lost(self, _exc: Exception | None) -> None:
        self.ended.set()


async def _connect(runtime: Runtime, node: Node, listener: str) -> OSError | None:
    """Send a client's first message, and wait for a response. Only connect if the listener's protocol is unknown."""
    probe, endpoint = _Probe(), node.endpoints[listener]
    try:
        transport, _ = await runtime.network.connect(*endpoint, lambda: probe, timeout=PROBE_SECONDS)
        try:
            if node.tls is not None:
                transport.write(client_hello(endpoint.host) if listener in node.tls else API_VERSIONS)
                await asyncio.wait_for(probe.ended.wait(), PROBE_SECONDS)
                if not probe.responded:
                    return ConnectionAbortedError("it closes new connections, as at max.connections")
        finally:
            transport.close()
    except OSError as error:
        return error
    return None


async def _connect_to_any(runtime: Runtime, node: Node) -> dict[Endpoint, OSError]:
    """Return the error of each of a broker's addresses, or nothing if one of them works."""
    endpoints = [*node.endpoints.values()]
    errors = await asyncio.gather(*(_connect(runtime, node, each) for each in node.endpoints))
    return dict(zip(endpoints, filter(None, errors), strict=True)) if all(errors) else {}


def _is_private(endpoint: Endpoint, error: OSError) -> bool:
    """Return whether an address seems to be meant for the clients of another machine or network."""
    loopback = endpoint.host == "localhost"
    with suppress(ValueError):
        loopback = ipaddress.ip_address(endpoint.host).is_loopback
    unresolved = (error.errno or 0) < 0  # the codes of getaddrinfo
    return unresolved or (loopback and not isinstance(error, TimeoutError | ConnectionAbortedError))


def _unreachable(path: str, topics: Mapping[str, Topic], node: Node, errors: Mapping[Endpoint, OSError]) -> Finding:
    led = [each.stream(n) for each in topics.values() for n in range(each.partitions) if each.leaders[n] == node.id]
    cause = "no response" if isinstance(error := next(iter(errors.values())), TimeoutError) else text_of(error)
    return Finding(
        "broker-unreachable",
        Severity.NOTE if all(_is_private(*each) for each in errors.items()) else Severity.WARNING,
        f"broker {node.address} of {path} is registered, but clients on this machine cannot reach it ({cause}). "
        f"It leads {examples(led) or 'no partition'}",
        "check its advertised.listeners and the firewall. If you stop it, its partitions move to the other brokers",
    )
