"""Authenticates each connection before kazoo reports it as connected. Runs in kazoo's thread.

kazoo's own authentication announces the connection first, and stops reconnecting after one failure, even a dropped
connection. Here a failure ends only the attempt, so a client outlasts an outage of the KDC or a password change. It
never continues unauthenticated.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable
from typing import Any

from kazoo import exceptions as kz
from kazoo.protocol.connection import AUTH_XID
from kazoo.protocol.serialization import SASL, Auth, Connect

from .....errors import BookKeeperError, UnauthorizedError
from .....security.sasl import ClientMechanism
from .....security.tls import describe
from ..credentials import Credentials
from .pipelining import PipelinedConnection

MAX_SASL_ROUNDS = 8

KAZOO_LOG = logging.getLogger("kazoo.client.bookkeeper")
KAZOO_LOG.addFilter(lambda record: record.levelno >= logging.INFO)  # its debug records hold credentials and node data


class AuthenticatedConnection(PipelinedConnection):
    """kazoo's connection handler, with authentication. Calls `rejected(server, cause)` if that or TLS fails."""

    def __init__(self, client: Any, credentials: Credentials, rejected: Callable[[str, str], None]) -> None:
        super().__init__(client, client._conn_retry.copy(), logger=client.logger)
        self._credentials = credentials
        self._rejected = rejected
        self._sasl: tuple[ClientMechanism, bytes] | None = None

    def _connect(self, host: str, hostip: str, port: int) -> Any:
        try:
            mechanism = self._credentials.start_sasl(host)
            self._sasl = None if mechanism is None else (mechanism, mechanism.step(b""))  # may wait for the KDC
            return super()._connect(host, hostip, port)
        except BookKeeperError as error:
            self._rejected(f"{host}:{port}", f"authentication failed: {error}")
            if self._socket is not None and self.client._session_id:
                # Further attempts would keep the session alive, and with it locks that this client cannot release.
                raise kz.SessionExpiredError from None
            raise kz.ConnectionDropped(f"authentication failed: {error}") from None
        except kz.ConnectionDropped as error:
            cause = error.__context__
            if isinstance(cause, ssl.SSLError) and not isinstance(cause, ssl.SSLEOFError | ssl.SSLZeroReturnError):
                self._rejected(f"{host}:{port}", f"TLS failed: {describe(cause)}")
            raise

    def _invoke(self, timeout: float, request: Any, xid: int | None = None) -> Any:
        response = super()._invoke(timeout, request, xid)
        if isinstance(request, Connect) and response[0].time_out > 0:
            timeout = response[0].time_out / 1000 / len(self.client.hosts)  # see `KeepAliveHandler.write_limit`
            if self._sasl is not None:
                self._negotiate(*self._sasl, timeout)
            for scheme, credentials in self._credentials.auth:
                self._exchange(Auth(0, scheme, credentials), AUTH_XID, timeout, "zkAuth or zkAclId: check the scheme")
        return response

    def _negotiate(self, mechanism: ClientMechanism, token: bytes, timeout: float) -> None:
        for xid in range(1, MAX_SASL_ROUNDS + 1):
            body = self._exchange(SASL(token), xid, timeout, "the SASL credentials: check the JAAS file")
            token = b"" if mechanism.complete else mechanism.step(body[4:])  # after the token's length
            if mechanism.complete and not token:
                return
        raise UnauthorizedError("the server does not offer this SASL mechanism: enable it there, or set zkSasl=false")

    def _exchange(self, request: Any, xid: int, timeout: float, what: str) -> bytes:
        self._submit(request, timeout, xid)
        header, data, offset = self._read_header(timeout)
        if header.xid != xid:
            raise kz.ConnectionDropped("unexpected response during authentication")
        if header.err:
            raise UnauthorizedError(f"the server rejected {what}")
        return bytes(data[offset:])
