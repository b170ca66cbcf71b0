"""The part of etcd's v3 gRPC API that the driver and the nodes use.

The schema is declared as proto2, which sends a field that is set to zero, as etcd's `oneof` fields require. Fields that
are left out keep etcd's defaults: in particular, reads are linearizable and ascend by key.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from ....protocol.descriptors import FieldSpec, message_classes

Fields = dict[str, Any]
"""A request, or part of one, as keyword arguments of its message class."""

EQUAL, LESS = 0, 2
MOD_REVISION, VALUE = 2, 3

_MESSAGES = {
    "Header": "member_id=2:uint64 revision=3:int64",
    "KeyValue": "key=1:bytes mod_revision=3:int64 version=4:int64 value=5:bytes lease=6:int64",
    "RangeRequest": "key=1:bytes range_end=2:bytes limit=3:int64 revision=4:int64 serializable=7:bool keys_only=8:bool",
    "RangeResponse": "header=1:Header kvs=2:KeyValue[] more=3:bool count=4:int64",
    "PutRequest": "key=1:bytes value=2:bytes lease=3:int64",
    "DeleteRequest": "key=1:bytes range_end=2:bytes",
    "RequestOp": "range=1:RangeRequest put=2:PutRequest delete=3:DeleteRequest txn=4:TxnRequest",
    "ResponseOp": "range=1:RangeResponse",
    "Compare": "result=1:int32 target=2:int32 key=3:bytes mod_revision=6:int64 value=7:bytes range_end=64:bytes",
    "TxnRequest": "compare=1:Compare[] success=2:RequestOp[] failure=3:RequestOp[]",
    "TxnResponse": "header=1:Header succeeded=2:bool responses=3:ResponseOp[]",
    "WatchCreate": "key=1:bytes range_end=2:bytes watch_id=7:int64",
    "WatchRequest": "create=1:WatchCreate cancel=2:Id",
    "Event": "kv=2:KeyValue",
    "WatchResponse": "watch_id=2:int64 created=3:bool canceled=4:bool cancel_reason=6:string events=11:Event[]",
    "Id": "id=1:int64",
    "GrantRequest": "ttl=1:int64 id=2:int64",
    "LeaseResponse": "id=2:int64 ttl=3:int64",
    "Empty": "",
    "Member": "id=1:uint64 name=2:string peer_urls=3:string[] client_urls=4:string[] is_learner=5:bool",
    "MemberListResponse": "members=2:Member[]",
    "MemberAddRequest": "peer_urls=1:string[] is_learner=2:bool",
    "MemberUpdateRequest": "id=1:uint64 peer_urls=2:string[]",
    "MemberId": "id=1:uint64",
    "CompactRequest": "revision=1:int64 physical=2:bool",
    "StatusResponse": "header=1:Header version=2:string size=3:int64 leader=4:uint64 raft_index=5:uint64 "
    "applied_index=7:uint64 errors=8:string[] in_use=9:int64 quota=12:int64",
    "Alarm": "member=1:uint64 kind=2:int32",
    "AlarmRequest": "action=1:int32 member=2:uint64 kind=3:int32",
    "AlarmResponse": "alarms=2:Alarm[]",
    "AuthenticateRequest": "name=1:string password=2:string",
    "AuthenticateResponse": "token=2:string",
}


def _field(declaration: str) -> FieldSpec:
    name, number, kind = declaration.removesuffix("[]").replace("=", ":").split(":")
    return FieldSpec(int(number), name, kind, "repeated" if declaration.endswith("[]") else "optional")


_CLASSES = message_classes({name: map(_field, fields.split()) for name, fields in _MESSAGES.items()})


class Method(NamedTuple):
    """A gRPC method and its message classes."""

    path: str
    request: Any
    response: Any


def _method(name: str, request: str, response: str) -> Method:
    return Method(f"/etcdserverpb.{name}", _CLASSES[request], _CLASSES[response])


RANGE = _method("KV/Range", "RangeRequest", "RangeResponse")
TXN = _method("KV/Txn", "TxnRequest", "TxnResponse")
WATCH = _method("Watch/Watch", "WatchRequest", "WatchResponse")
GRANT = _method("Lease/LeaseGrant", "GrantRequest", "LeaseResponse")
KEEP_ALIVE = _method("Lease/LeaseKeepAlive", "Id", "LeaseResponse")
REVOKE = _method("Lease/LeaseRevoke", "Id", "LeaseResponse")
MEMBER_LIST = _method("Cluster/MemberList", "Empty", "MemberListResponse")
MEMBER_ADD = _method("Cluster/MemberAdd", "MemberAddRequest", "Empty")
MEMBER_UPDATE = _method("Cluster/MemberUpdate", "MemberUpdateRequest", "Empty")
MEMBER_PROMOTE = _method("Cluster/MemberPromote", "MemberId", "Empty")
MEMBER_REMOVE = _method("Cluster/MemberRemove", "MemberId", "Empty")
MOVE_LEADER = _method("Maintenance/MoveLeader", "MemberId", "Empty")
COMPACT = _method("KV/Compact", "CompactRequest", "Empty")
DEFRAGMENT = _method("Maintenance/Defragment", "Empty", "Empty")
STATUS = _method("Maintenance/Status", "Empty", "StatusResponse")
ALARM = _method("Maintenance/Alarm", "AlarmRequest", "AlarmResponse")
"""The empty request lists all alarms."""
AUTHENTICATE = _method("Auth/Authenticate", "AuthenticateRequest", "AuthenticateResponse")


def has_revision(key: bytes, revision: int) -> Fields:
    """Return an etcd condition that a key was last written at `revision`, or for 0 that it does not exist."""
    return {"result": EQUAL, "target": MOD_REVISION, "key": key, "mod_revision": revision}


def unwritten_since(start: bytes, end: bytes, revision: int) -> Fields:
    """Return an etcd condition that no key in a range is newer than `revision`. It does not detect deletions."""
    return {"result": LESS, "target": MOD_REVISION, "key": start, "range_end": end, "mod_revision": revision + 1}
