"""Protocol version 3: protobuf messages (spec wire-protocol §3).

messages   any single message, with the same function names as `protocol.v2`
flags      v3's encoding of flags and priorities
bulk       adds and reads as typed loops, for the compiled build
fallback   the same through protobuf, for the uncompiled build
"""

from .messages import decode_request, decode_response, encode_request, encode_response

__all__ = ["decode_request", "decode_response", "encode_request", "encode_response"]
