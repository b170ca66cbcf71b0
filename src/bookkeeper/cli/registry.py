"""The options of the commands that use a schema registry."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import typer

from .options import pairs
from .output import EXIT_USAGE, fail


@dataclass(frozen=True)
class RegistryOptions:
    """The options that connect to a schema registry."""

    registry: Annotated[str | None, typer.Option("--registry", metavar="URL", help="A schema registry.")] = None
    registry_login: Annotated[
        str | None,
        typer.Option(
            "--registry-login",
            metavar="USER:PASSWORD",
            envvar="SCHEMA_REGISTRY_LOGIN",
            help="The registry's login. Prefer the variable, which other users cannot see.",
        ),
    ] = None
    registry_option: Annotated[
        list[str] | None,
        typer.Option(
            "--registry-option",
            metavar="KEY=VALUE",
            help="A setting of Confluent's client, such as ssl.ca.location=ca.pem. Repeatable.",
        ),
    ] = None

    def settings(self) -> dict[str, str] | None:
        """Return the settings of the registry's client, or None without a registry."""
        if self.registry is None:
            if self.registry_option:
                fail("--registry-option needs --registry", EXIT_USAGE)
            return None
        login = {"basic.auth.user.info": self.registry_login} if self.registry_login else {}
        return {"url": self.registry, **login, **dict(pairs("--registry-option", self.registry_option))}
