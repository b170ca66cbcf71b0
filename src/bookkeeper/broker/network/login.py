"""Finds the user of a connection, by SASL or from its TLS certificate (spec broker §8). No I/O."""

from __future__ import annotations

import asyncio

from ..access.sasl import Authentication
from ..config import Listener
from ..errors import Code, KafkaError
from ..principals import ANONYMOUS, subject_name
from .service import Service


class Login:
    """The authentication of one connection. `user` is set when it has succeeded."""

    def __init__(self, service: Service, listener: Listener) -> None:
        self.user: str | None = None
        self.expects_bare_token = False
        """Whether a SASL token comes next without a request header, as after version 0 of the handshake."""
        self._service = service
        self._listener = listener
        self._exchange: Authentication | None = None

    @property
    def mechanisms(self) -> list[str]:
        return list(self._service.config.mechanisms(self._listener))

    def without_sasl(self, transport: asyncio.BaseTransport) -> None:
        """Take the user from the client's TLS certificate. Without one, the user is ANONYMOUS.

        The rules of `ssl.principal.mapping.rules` turn the certificate's subject into the user's name. If none matches,
        the user is also ANONYMOUS, unless the broker grants permissions by name: then this raises `ValueError`.
        """
        certificate = None
        if self._listener.tls:
            certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        if certificate is None:
            self.user = ANONYMOUS
            return
        try:
            self.user = self._service.mapping_rules.user(subject_name(certificate))
        except ValueError:
            authorizer = self._service.authorizer
            if authorizer.enabled or authorizer.super_users:  # ACLs and super users both depend on names
                raise
            self.user = ANONYMOUS

    def handshake(self, mechanism: str, version: int) -> None:
        """Start the SASL exchange that a SaslHandshake request asks for. Raises `KafkaError`."""
        if self.user is not None or self._exchange is not None:
            raise self._unexpected_request()
        if mechanism not in self.mechanisms:
            raise KafkaError(Code.UNSUPPORTED_SASL_MECHANISM, f"the listener does not offer {mechanism}")
        assert self._service.users is not None  # only SASL listeners offer mechanisms, and those need the users
        # The UUID is the server's nonce for SCRAM.
        self._exchange = Authentication(mechanism, self._service.users, self._service.runtime.uuid())
        self.expects_bare_token = version == 0

    def step(self, token: bytes) -> bytes:
        """Return the response to the client's next SASL token. Raises `KafkaError`."""
        if self.user is not None or self._exchange is None:
            raise self._unexpected_request()
        response = self._exchange.step(token)
        self.user = self._exchange.user  # None until the exchange is complete
        if self.user is not None:
            self.expects_bare_token = False
        return response

    def _unexpected_request(self) -> KafkaError:
        return KafkaError(Code.ILLEGAL_SASL_STATE, f"listener {self._listener.name} expects no SASL request now")
