"""Formats journal and entry log records for the commands that inspect a bookie's files.

Those commands only read. If the bookie is running, they may miss the end of a file that it is writing.
"""

from __future__ import annotations

import hashlib
import json
import struct
from typing import Annotated, Any

import typer

from ..options import java_option

_ENTRY_HEAD = struct.Struct(">qqqq")
"""The header of an entry: ledger id, entry id, last add confirmed and ledger length."""

MessageOption = Annotated[
    bool, java_option("--msg", "-m", help="Also print each entry's digest and payload, in hexadecimal.")
]
KeysOption = Annotated[
    bool,
    typer.Option("--show-keys", help="Print master keys instead of their hashes. A key allows writing and fencing."),
]
JsonLinesOption = Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")]


def key_text(key: bytes, show: bool) -> str:
    """Format a master key in hexadecimal if `show` is set, or else as a short hash."""
    return key.hex() if show else f"sha256:{hashlib.sha256(key).hexdigest()[:8]}"


def entry_fields(body: bytes) -> dict[str, Any]:
    """Return the fields of an entry's header, or only its type if it is too short."""
    if len(body) < _ENTRY_HEAD.size:
        return {"type": "DATA"}
    _, _, confirmed, length = _ENTRY_HEAD.unpack_from(body)
    return {"type": "DATA", "last_confirmed": confirmed, "length": length}


def print_record(about: dict[str, Any], body: bytes, message: bool, as_json: bool) -> None:
    data = body[_ENTRY_HEAD.size :] if about["type"] == "DATA" else b""
    if as_json:
        json_line(about | ({"data": data.hex()} if message and about["type"] == "DATA" else {}))
        return
    print(
        f"--------- Lid={about['ledger']}, Eid={about['entry']}, ByteOffset={about['offset']}, "
        f"EntrySize={about['size']} ---------"
    )
    print(f"Type:           {about['type']}")
    if about["type"] == "DATA":
        print(f"LastConfirmed:  {about.get('last_confirmed', 'none')}")
        if message:
            print(f"Data:           {data.hex()}")
    elif about["kind"] == "master key":
        print(f"MasterKey:      {about['master_key']}")
    else:
        print(about["kind"].capitalize() if about["kind"] != "fence" else "Fenced")
    print()


def headline(as_json: bool, text: str) -> None:
    """Print a heading, unless the output is JSON."""
    if not as_json:
        print(text)


def json_line(value: dict[str, Any]) -> None:
    print(json.dumps(value))
