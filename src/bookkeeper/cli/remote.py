"""Commands that change running bookies through their HTTP API: `config set`, `config reset`, `bookies readonly`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any
from urllib.parse import urlencode

import typer

from ..config import ServerConfiguration
from ..errors import BookKeeperError, ConfigurationError, NoSuchBookie
from ..metadata.api import BookieServiceInfo, Endpoint, Mode
from ..metadata.walking import gather_bounded
from ..runtime import Runtime
from ..types import BookieId, is_loopback, parse_bookie_id
from .options import JsonOption, grouped
from .output import EXIT_ERROR, EXIT_USAGE, execute, fail, print_error, print_json, print_notice, print_table, text_of
from .session import open_session
from .settings import ClusterOptions

SETTINGS = "/api/v1/config/server_config"
MODE = "/api/v1/bookie/state/readonly"
TIMEOUT_SECONDS = 30.0
AT_ONCE = 16
MAX_ERROR_LENGTH = 1000


@dataclass(frozen=True)
class ChangeOptions:
    bookies: Annotated[
        list[str] | None, typer.Option("--bookie", "-b", metavar="BOOKIE", help="Change this bookie. Repeatable.")
    ] = None
    every: Annotated[bool, typer.Option("--all", help="Change all running bookies.")] = False
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only check the change.")] = False


@grouped
def set_(
    settings: Annotated[list[str], typer.Argument(metavar="KEY=VALUE...", help="Such as logLevel=DEBUG.")],
    cluster: ClusterOptions,
    options: ChangeOptions,
    as_json: JsonOption = False,
) -> None:
    """Change rates, thresholds, cache sizes or the log level of running bookies, until they restart.

    Nothing changes unless every bookie accepts all settings. Needs the bookies' HTTP API; pass its admin token and TLS
    settings with --conf.
    """
    pairs = [each.partition("=") for each in settings]
    values = {key.strip(): value for key, separator, value in pairs if separator}
    if len(values) < len(settings):
        fail("expected KEY=VALUE, with each key only once", EXIT_USAGE)
    _change(cluster, options, values, as_json)


@grouped
def reset(
    keys: Annotated[list[str], typer.Argument(metavar="KEY...", help="Settings that `config set` has changed.")],
    cluster: ClusterOptions,
    options: ChangeOptions,
    as_json: JsonOption = False,
) -> None:
    """Give settings of running bookies the values that they started with."""
    _change(cluster, options, dict.fromkeys(keys), as_json)


@grouped
def readonly(
    bookie: Annotated[str, typer.Argument(metavar="BOOKIE", help="Bookie id, such as bookie1:3181.")],
    cluster: ClusterOptions,
    off: Annotated[bool, typer.Option("--off", help="Make it writable again.")] = False,
) -> None:
    """Make a running bookie read-only. Needs its HTTP API; pass the admin token and TLS settings with --conf."""
    ids = _parse_ids([bookie])

    async def main(runtime: Runtime) -> Any:
        services = await _services(runtime, cluster, ids)
        return await _Api(runtime, cluster.settings(), services).put(ids[0], MODE, {"readOnly": not off})

    read_only = execute(main).get("readOnly")
    if read_only and off:
        fail(f"{bookie} stays read-only; `bookkeeper doctor` says why")
    print_notice(f"{bookie} is {'read-only' if read_only else 'writable'}")


def _parse_ids(texts: list[str]) -> list[BookieId]:
    try:
        return sorted({parse_bookie_id(each) for each in texts})
    except ConfigurationError as error:
        fail(str(error), EXIT_USAGE)


def _change(cluster: ClusterOptions, options: ChangeOptions, values: Mapping[str, str | None], as_json: bool) -> None:
    if options.every == bool(options.bookies):
        fail("pass either --bookie or --all", EXIT_USAGE)
    ids = _parse_ids(options.bookies or [])

    async def main(runtime: Runtime) -> tuple[dict[BookieId, Any], dict[BookieId, str]]:
        api = _Api(runtime, cluster.settings(), await _services(runtime, cluster, ids))
        changes, errors = await api.put_all(SETTINGS, values, dry_run="true")
        if errors:
            return {}, errors
        return (changes, {}) if options.dry_run else await api.put_all(SETTINGS, values)

    changes, errors = execute(main)
    if as_json:
        print_json({"changes": changes, "errors": errors, "dry_run": options.dry_run})
    elif changes:
        columns = ("before", "after", "at_start")
        rows = [
            [bookie, key, *(change[name] or "(unset)" for name in columns)]
            for bookie, each in changes.items()
            for key, change in each.items()
        ]
        print_table(None, ["bookie", "setting", "before", "after", "at start"], rows)
    for bookie, error in errors.items():
        print_error(f"{bookie}: {error}")
    if errors:
        raise typer.Exit(EXIT_ERROR)
    if options.dry_run:
        print_notice("the change is valid; nothing was changed")
    elif any(change["after"] != change["at_start"] for each in changes.values() for change in each.values()):
        print_notice("a restart undoes this; to keep it, also change the bookies' settings files")


async def _services(
    runtime: Runtime, cluster: ClusterOptions, ids: list[BookieId]
) -> dict[BookieId, BookieServiceInfo]:
    """Return the registrations of these bookies, or of all running ones."""
    address, found = cluster.target(), {}
    async with open_session(runtime, cluster) as session:
        discovery = session.driver.discovery
        if not ids:
            ids = sorted({bookie for mode in Mode for bookie in (await discovery.list(mode)).value})
            for bookie in sorted((await discovery.list_all()).value - set(ids)):
                print_notice(f"warning: {bookie} is down, and is not changed")
        for bookie in ids:
            try:
                found[bookie] = await discovery.info(bookie)
            except NoSuchBookie:
                fail(f"{bookie} is not a running bookie of {address}: see `bookkeeper bookies list`")
    if not found:
        fail(f"no bookie is running in the cluster at {address}")
    return found


class _Api:
    """An authenticated client for the HTTP APIs of the bookies that a command changes."""

    def __init__(
        self, runtime: Runtime, config: ServerConfiguration, services: Mapping[BookieId, BookieServiceInfo]
    ) -> None:
        from ..web.auth import Authenticator
        from ..web.client import HttpClient

        self._config = config
        self._services = services
        self._client = HttpClient(runtime, config, TIMEOUT_SECONDS)
        self._token = Authenticator(runtime, config).admin_token()

    def _endpoint(self, bookie: BookieId) -> Endpoint:
        info = self._services[bookie]
        rpc, api = info.bookie_rpc(), next((each for each in info.endpoints if each.id == "httpserver"), None)
        if "ledgerStorage" not in info.properties:  # Java would accept a dry run as a change, and ignore most of it
            raise BookKeeperError("it is a Java bookie; name only the others with --bookie")
        if rpc is None or api is None:
            raise BookKeeperError("its HTTP API is off; restart it with httpServerEnabled=true")
        bound = info.properties.get("httpServerHost", api.host)
        protocol = "https" if self._config.httpServerTlsEnable else api.protocol
        return replace(api, host=rpc.host if bound in ("", "0.0.0.0", "::") else bound, protocol=protocol)

    async def put(self, bookie: BookieId, path: str, body: Mapping[str, object], **parameters: str) -> Any:
        """Send a PUT request to a bookie, and return its JSON response. Raises `BookKeeperError`."""
        endpoint, target = self._endpoint(bookie), f"{path}?{urlencode({'expected_bookie': bookie, **parameters})}"
        hint = "; its API listens on loopback, so run this on its machine" if is_loopback(endpoint.host) else ""
        try:
            status, text = await self._client.request(endpoint, "PUT", target, self._token, json.dumps(body).encode())
        except BookKeeperError as error:
            raise BookKeeperError(f"{error}{hint}") from None
        if status in (401, 403):
            hint = "; pass a --conf with httpServerAdminTokenPath and the API's TLS settings"
        if status != 200:
            raise BookKeeperError(text[:MAX_ERROR_LENGTH].strip() + (hint if status in (401, 403, 409) else ""))
        try:
            return json.loads(text)
        except ValueError:
            raise BookKeeperError(f"the server at {endpoint.host}:{endpoint.port} is not a bookie") from None

    async def put_all(
        self, path: str, body: Mapping[str, object], **parameters: str
    ) -> tuple[dict[BookieId, Any], dict[BookieId, str]]:
        """Send a PUT request to each bookie that the command changes. Return the responses and errors by bookie."""
        responses, errors = {}, {}

        async def put(bookie: BookieId) -> None:
            try:
                responses[bookie] = await self.put(bookie, path, body, **parameters)
            except BookKeeperError as error:
                errors[bookie] = text_of(error)

        await gather_bounded(put, self._services, AT_ONCE)
        return dict(sorted(responses.items())), dict(sorted(errors.items()))
