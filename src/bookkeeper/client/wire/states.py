"""The states of a connection to a bookie (spec client §12.4). TLS and authentication are part of connecting."""

from __future__ import annotations

from enum import Enum

from ...runtime.transitions import Transitions


class ConnectionState(Enum):
    """The state of a connection to a bookie. No state is entered twice, so a connection is never reopened."""

    CONNECTING = "connecting"
    CONNECTED = "connected"
    CLOSED = "closed"


class ConnectionEvent(Enum):
    """The events that change a connection's state."""

    MADE = "made"
    """The connection attempt succeeded. If the client has already given up on it, the socket is closed again."""
    UNREACHABLE = "unreachable"
    """The bookie could not be reached, or not in time."""
    LOST = "lost"
    """The bookie closed the connection, or violated the protocol."""
    DISMISSED = "dismissed"
    """The client no longer needs the connection."""


CONNECTION_TRANSITIONS = Transitions(
    "connection",
    ConnectionState,
    ConnectionEvent,
    {
        ConnectionState.CONNECTING: {
            ConnectionEvent.MADE: ConnectionState.CONNECTED,
            ConnectionEvent.UNREACHABLE: ConnectionState.CLOSED,
            ConnectionEvent.DISMISSED: ConnectionState.CLOSED,
        },
        ConnectionState.CONNECTED: {
            ConnectionEvent.UNREACHABLE: ConnectionState.CLOSED,  # setting a socket option can fail after connecting
            ConnectionEvent.LOST: ConnectionState.CLOSED,
            ConnectionEvent.DISMISSED: ConnectionState.CLOSED,
        },
        ConnectionState.CLOSED: {
            ConnectionEvent.MADE: ConnectionState.CLOSED,
            ConnectionEvent.UNREACHABLE: ConnectionState.CLOSED,
            ConnectionEvent.LOST: ConnectionState.CLOSED,
            ConnectionEvent.DISMISSED: ConnectionState.CLOSED,
        },
    },
)
