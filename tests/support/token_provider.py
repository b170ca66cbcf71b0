"""A custom authentication provider whose client sends one shared token."""

from bookkeeper.errors import UnauthorizedError
from bookkeeper.security.providers import BookieAuthProvider, ClientAuthProvider

TOKEN = b"token-s3cret"
TOKEN_BOOKIE = {"bookieAuthProviderFactoryClass": f"{__name__}:TokenBookie"}
TOKEN_CLIENT = {"clientAuthProviderFactoryClass": f"{__name__}:TokenClient"}


class CheckToken:
    principal = None

    def step(self, token):
        if not token:
            return b"send the token"
        if token != TOKEN:
            raise UnauthorizedError(f"wrong token {token.decode()}")
        self.principal = "application"
        return None


class SendToken:
    complete = True

    def step(self, token):
        return TOKEN


class TokenBookie(BookieAuthProvider):
    plugin_name = "token"

    def start(self, peer):
        return CheckToken()


class TokenClient(ClientAuthProvider):
    plugin_name = "token"

    def start(self, peer):
        return SendToken()
