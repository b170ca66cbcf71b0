"""Sends every kind of request to a test's own bookie, gateway or HTTP port, without the client's own checks."""

import asyncio
import contextlib
import http.client
import re
import struct
from pathlib import Path
from typing import get_args

import bookkeeper
from bookkeeper.metadata.stores.etcd import messages as etcd
from bookkeeper.node.gateway.calls import METHODS
from bookkeeper.protocol import messages as m
from bookkeeper.protocol import push, v2, v3
from bookkeeper.protocol.auth import AUTH_DISABLED_PLUGIN


def bookie_requests(ledger, key):
    """Return the frames that only read, and those that change something, each by name."""
    entry, fence = struct.pack(">qqqq", ledger, 5, 4, 0) + bytes(4), int(m.Flags.DO_FENCING)
    reads = {
        "read": m.ReadRequest(ledger, 0),
        "poll": m.ReadRequest(ledger, -1, previous_lac=-1, timeout_ms=1),
        "batch": m.BatchReadRequest(ledger, 0, 1, 10, 1000),
        "lac": m.ReadLacRequest(ledger),
        "info": m.GetBookieInfoRequest(3),
        "list": m.GetListOfEntriesRequest(ledger),
        "subscribe": push.Subscribe(1, ledger, -1, push.MAX_CREDIT, 1, b"\0"),
        "credit": push.Credit(1, 1, 0),
        "unsubscribe": push.Unsubscribe(1),
    }
    writes = {
        "add": m.AddRequest(ledger, 5, entry, key),
        "recovery add": m.AddRequest(ledger, 5, entry, key, int(m.Flags.RECOVERY_ADD)),
        "write lac": m.WriteLacRequest(ledger, 5, key, entry),
        "force": m.ForceLedgerRequest(ledger),
        "notice": push.LacNotice(ledger, 5, key),
        "write lacs": push.WriteLacs(1, [(key, entry)]),
        "fence": m.ReadRequest(ledger, -1, fence, key),
        "fencing batch": m.BatchReadRequest(ledger, 0, 1, 10, 1000, fence, key),
    }
    untried = {*get_args(m.Request), *get_args(push.ToBookie)} - {*map(type, (reads | writes).values())}
    assert untried == {m.AuthRequest, m.StartTlsRequest, m.UnsupportedRequest, m.CutRequest}  # see `may_cut`

    def frames(requests):
        for name, each in requests.items():
            if isinstance(each, push.ToBookie):
                yield name, each.encode()
                continue
            if not isinstance(each, m.BatchReadRequest):
                yield f"{name} v3", encoded(each)
            if not isinstance(each, m.V3Request) and name != "poll":
                each.version = m.V2
                yield f"{name} v2", v2.encode_request(each)

    return dict(frames(reads)), dict(frames(writes))


def encoded(request):
    request.version = m.V3
    return v3.encode_request(request)


async def read_frame(reader):
    return await reader.readexactly(int.from_bytes(await reader.readexactly(4)))


@contextlib.asynccontextmanager
async def bookie_connection(visitor, host, port):
    """Yield the streams, and the bookie's response to the handshake."""
    reader, writer = await asyncio.open_connection(host, port)
    try:
        writer.write(encoded(m.StartTlsRequest()))
        await read_frame(reader)
        await writer.start_tls(visitor.context(), server_hostname=host)
        writer.write(encoded(m.AuthRequest(AUTH_DISABLED_PLUGIN, b"", extensions=push.EXTENSION)))
        yield reader, writer, v3.decode_response(await read_frame(reader))
    finally:
        writer.transport.abort()


async def bookie_allows(visitor, host, port, frame):
    with contextlib.suppress(OSError, asyncio.IncompleteReadError):
        async with bookie_connection(visitor, host, port) as (reader, writer, _):
            is_extension = push.is_extension(frame[4:])  # these have no status, so a refusal ends the connection
            writer.write(frame + is_extension * encoded(m.GetBookieInfoRequest(3)))
            while push.is_extension(response := await read_frame(reader)):
                pass
            return (v2 if response[0] == m.V2 else v3).decode_response(response).status == m.Status.EOK
    return False


async def may_cut(visitor, host, port):
    """Return whether a bookie without a bucket has no other objection to a hold."""
    with contextlib.suppress(OSError, asyncio.IncompleteReadError):
        async with bookie_connection(visitor, host, port) as (reader, writer, _):
            writer.write(encoded(m.CutRequest(1, 10)))
            return v3.decode_response(await read_frame(reader)).status == m.Status.EBADREQ
    return False


def etcd_requests():
    """Return the calls that only read, and the others. None harms the cluster if it is allowed."""
    key, secret = {"key": b"/ledgers/probe"}, {"key": b"/ledgers/tree/03/streams/.kafka/credentials"}
    parts = {"key": b"/ledgers/tree/05/streams/.kafka/parts/c", "range_end": b"/ledgers/tree/06"}
    reads = {
        "range": (etcd.RANGE, key),
        "ranges": (etcd.TXN, {"success": [{"range": key}]}),
        "names": (etcd.RANGE, parts | {"keys_only": True}),
        "watch": (etcd.WATCH, {"create": key}),
        "members": (etcd.MEMBER_LIST, {}),
        "status": (etcd.STATUS, {}),
        "alarms": (etcd.ALARM, {}),
        "session": (etcd.GRANT, {"ttl": 5}),
        "renewal": (etcd.KEEP_ALIVE, {"id": 7}),
    }
    others = {
        "put": (etcd.TXN, {"success": [{"range": key}, {"put": key}]}),
        "put beside a range": (etcd.TXN, {"success": [{"range": key, "put": key}]}),
        "put on failure": (etcd.TXN, {"failure": [{"put": key}]}),
        "nested put": (etcd.TXN, {"success": [{"txn": {"success": [{"put": key}]}}]}),
        "delete": (etcd.TXN, {"success": [{"delete": key}]}),
        "secret": (etcd.RANGE, secret),
        "parts of the secret": (etcd.TXN, {"success": [{"range": parts}]}),
        "all keys": (etcd.RANGE, {"key": b"\0", "range_end": b"\0"}),
        "comparison": (etcd.TXN, {"compare": [secret | {"result": etcd.LESS, "target": etcd.VALUE, "value": b"x"}]}),
        "end a session": (etcd.REVOKE, {"id": 7}),
        "add": (etcd.MEMBER_ADD, {}),
        "promote": (etcd.MEMBER_PROMOTE, {"id": 7}),
        "update": (etcd.MEMBER_UPDATE, {"id": 7}),
        "remove": (etcd.MEMBER_REMOVE, {"id": 7}),
        "move": (etcd.MOVE_LEADER, {"id": 7}),
        "compact": (etcd.COMPACT, {"revision": 1}),
        "defragment": (etcd.DEFRAGMENT, {}),
        "disarm": (etcd.ALARM, {"action": 2, "member": 7, "kind": 1}),
        "login": (etcd.AUTHENTICATE, {"name": "root"}),
    }
    assert {method for method, _ in (reads | others).values()} == {*METHODS}
    for name in "KV/Put", "KV/DeleteRange", "Maintenance/Snapshot", "Lease/LeaseLeases", "Auth/UserList":
        others[name] = etcd.DEFRAGMENT._replace(path=f"/etcdserverpb.{name}"), {}
    return reads, others


def writer_requests():
    """Return the calls that the role `write` may make, and those of a full profile that are closest to them."""

    def put(key, **more):
        return {"put": {"key": b"/ledgers/" + key, **more}}

    def txn(*operations, **more):
        return etcd.TXN, {"success": operations, **more}

    def read(key, end=b"", **more):
        return {"key": b"/ledgers/" + key, **({"range_end": end} if end else {}), **more}

    own, acls = b"tree/02/streams/probe", b"tree/03/other/.kafka/acls"
    changed = {"result": etcd.LESS, "target": etcd.MOD_REVISION, "mod_revision": 1}
    never = {"compare": [read(b"instanceid", **changed)]}  # so that a full profile changes nothing
    allowed = {
        "read a record": (etcd.RANGE, read(own)),
        "list": (etcd.RANGE, read(b"tree/", b"/ledgers/tree0", keys_only=True)),
        "follow": (etcd.WATCH, {"create": read(own)}),
        "change": txn(put(own), {"txn": {"success": [put(b"removals/001")]}}, **never),
        "remove a record": txn({"delete": read(own)}, **never),
        "compare revisions": txn(compare=[read(b"tree/", b"/ledgers/tree0", **changed)]),
        "allocate": txn(put(b"idgen/1"), {"range": read(b"idgen/", b"/ledgers/idgen0")}, **never),
    }
    keys = (
        acls, b"tree/04/streams/.kafka/parts/acls/", b"tree/03/streams/.kafka/credentials", b"instanceid",
        b"tree/03/streams/.profiles/app", b"tree/03/.restore/x/profiles", b"tree/03/.restore/x/formats",
        b"tree/04/streams/.kafka/brokers/1", b"tree/02/streams/.config", b"cookies/x", b"bookies/writable/x",
        b"underreplication/disable", b"idgen/base", b"tree/05/streams/a/<default>/.kafka/acls",
    )  # fmt: skip
    refused = {
        **{f"put {key}": txn(put(own), put(key), **never) for key in keys},
        **{f"delete {key}": txn({"delete": read(key)}, **never) for key in (*keys, b"tree/02/streams/.kafka")},
        "put a member": txn({"put": {"key": b"/nodes/cluster"}}, **never),
        "put otherwise": txn(failure=[put(acls)]),
        "put nested": txn({"txn": {"failure": [{"txn": {"success": [put(acls)]}}]}}, **never),
        "put two at once": txn(put(own) | {"delete": read(acls)}, **never),
        "put a binding": txn(put(own, value=b"1\nBKDL\n{}"), **never),
        "put with a foreign lease": txn(put(own, lease=7), **never),
        "delete a range": txn({"delete": read(own, b"/ledgers/tree/04")}, **never),
        "compare a value": txn(compare=[read(acls, result=etcd.LESS, target=etcd.VALUE, value=b"x")]),
        "compare nested": txn({"txn": {"compare": [read(acls, result=etcd.EQUAL, target=etcd.VALUE, value=b"x")]}}),
        "compare outside": txn(compare=[{"key": b"/nodes/cluster", **changed}]),
        "read beside a put": txn(put(own), {"range": read(acls)}, **never),
        "read nested": txn({"txn": {"success": [{"range": read(acls)}]}}),
        "read the ACLs": (etcd.RANGE, read(b"tree/03/streams/.kafka/acls")),
        "read the profiles": (etcd.RANGE, read(b"tree/03/.restore/", b"/ledgers/tree/03/.restore0")),
        "read the members": (etcd.RANGE, {"key": b"/nodes/cluster"}),
        "read to the end": (etcd.RANGE, read(b"underreplication/", b"\0")),
        "follow the members": (etcd.WATCH, {"create": {"key": b"/nodes/cluster"}}),
    }
    return allowed, refused


async def etcd_allows(connection, call):
    """Return whether a call succeeded, or failed in etcd itself."""
    (method, request), responses = call, []

    async def exchange(stream):
        await stream.send_message(method.request(**request), end=method is not etcd.WATCH)
        if (response := await stream.recv_message()) is None:
            await stream.recv_trailing_metadata()
        responses.append(response)
        raise bookkeeper.MetadataError("one response is enough")

    try:
        await connection.stream(method, exchange, timeout=60)
    except bookkeeper.MetadataError as error:
        return bool(responses) or "etcdserver:" in str(error)


def http_paths():
    """Return the paths of the HTTP API, and some of the console's."""
    paths = {"/metrics", "/api/cluster", "/api/streams", "/version"}
    for source in map(Path.read_text, Path(bookkeeper.__file__).parent.glob("http_api/**/*.py")):
        bases = dict(re.findall(r'(\w+) = "(/api/v1[\w/-]*)"', source))
        paths |= {bases[name] + rest for name, rest in re.findall(r'f"\{(\w+)\}(/[\w/-]+)":', source)}
        paths |= {*re.findall(r'"(/api/v1/[\w/-]+)"', source)}
    return sorted(paths)


def http_allowed(visitor, host, port, requests):
    """Return the pairs of method and path that reached a handler."""
    allowed, requests = set(), sorted(requests)
    with contextlib.closing(http.client.HTTPSConnection(host, port, timeout=60, context=visitor.context())) as client:
        for request in requests:
            try:
                client.request(*request)
                body = (response := client.getresponse()).read()
            except (OSError, http.client.HTTPException):
                assert request == requests[0], "only a refused handshake ends the connection"
                break
            else:
                if response.status != 403 and b"Resource not found" not in body:
                    allowed.add(request)
    return allowed
