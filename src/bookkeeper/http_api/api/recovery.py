"""The `/api/v1/autorecovery/` endpoints, which control repair (spec autorecovery-admin §9.2).

Recovering or decommissioning a bookie takes long, so the response only confirms that the job was queued. Jobs run one
at a time, and their results are logged.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from ...administration import LedgerOutcome, Progress
from ...administration.repair import Repairs
from ...errors import BookKeeperError, ConfigurationError, NotInitialized
from ...runtime import Runtime, TaskScope
from ...types import BookieId, parse_bookie_id
from ...web.messages import BadBodyError, Handler, Reply, Request, as_json, only, text, truth
from .access import Access

log = logging.getLogger(__name__)

MAX_QUEUED_JOBS = 100

NOT_PUT = text("Not found method. Should be PUT method", 404)

Job = Callable[[], Awaitable[None]]


def _bookie(value: object) -> BookieId:
    """Parse a bookie id from a request body. Raises `BadBodyError`."""
    if not isinstance(value, str):
        raise BadBodyError("a bookie id must be a string")
    try:
        return parse_bookie_id(value)
    except ConfigurationError as error:
        raise BadBodyError(str(error)) from None


class Background:
    """A bounded queue of long jobs, which run one at a time."""

    def __init__(self, runtime: Runtime) -> None:
        self._scope = TaskScope(runtime, "http background")
        self._waiting: asyncio.Queue[tuple[str, Job]] = asyncio.Queue(MAX_QUEUED_JOBS)
        self._worker: asyncio.Task[None] | None = None

    def add(self, name: str, job: Job) -> bool:
        """Queue a job. Returns False if the queue is full."""
        if self._waiting.full():
            return False
        self._waiting.put_nowait((name, job))
        self._worker = self._worker or self._scope.spawn(self._run(), name="work")
        return True

    async def _run(self) -> None:
        while True:
            name, job = await self._waiting.get()
            log.info("%s started", name)
            try:
                await job()
                log.info("%s finished", name)
            except BookKeeperError as error:
                log.error("%s failed: %s", name, error)
            except Exception:
                log.exception("%s failed", name)

    async def close(self) -> None:
        """Cancel the running job and drop the queued ones. Idempotent."""
        await self._scope.close()


class RecoveryEndpoints:
    """Serves the endpoints that pause repair, trigger audits, and recover or decommission bookies."""

    def __init__(self, access: Access, background: Background) -> None:
        self._access = access
        self._background = background

    def handlers(self) -> Mapping[str, Handler]:
        """Return the request handlers by URL path."""
        root = "/api/v1/autorecovery"
        return {
            f"{root}/status": self.status,
            f"{root}/bookie": self.recover,
            f"{root}/decommission": self.decommission,
            f"{root}/list_under_replicated_ledger": only("GET", self.marked),
            f"{root}/who_is_auditor": only("GET", self.auditor),
            f"{root}/trigger_audit": only("PUT", self.trigger),
            f"{root}/lost_bookie_recovery_delay": self.delay,
        }

    async def _repair(self) -> Repairs:
        return (await self._access.admin()).repair

    async def status(self, request: Request) -> Reply:
        repair = await self._repair()
        if request.method == "PUT":
            if "enabled" not in request.parameters:
                return text(f"Param 'enabled' not found in {dict(request.parameters)}", 400)
            await (repair.resume() if truth(request.parameters["enabled"], default=True) else repair.pause())
        elif request.method != "GET":
            return text("Not found method. Should be GET or PUT method", 404)
        return as_json({"enabled": not await repair.is_paused()})

    async def recover(self, request: Request) -> Reply:
        if not request.body or request.method not in ("PUT", "GET"):
            return text("No request body provide.", 404)
        try:
            asked = request.json_object()
            if unknown := asked.keys() - {"bookie_src", "delete_cookie"}:
                raise BadBodyError(f"unknown fields: {', '.join(sorted(unknown))}")
            if not isinstance(asked.get("bookie_src"), list):
                raise BadBodyError("bookie_src must be a list of bookie ids")
            sources = [*map(_bookie, asked["bookie_src"])]
            delete = truth(asked.get("delete_cookie"), default=False)
        except BadBodyError as error:
            return text(f"ERROR parameters: {error}", 404)
        if request.method != "PUT" or not sources:
            return NOT_PUT
        source = sources[0]
        if len(sources) > 1:
            return text("bookie_src names several bookies: send one request for each", 400)
        return self._begin(
            f"recovery of {source}", lambda: self._recover(source, delete), "Success send recovery request command."
        )

    async def _recover(self, source: BookieId, delete_cookie: bool) -> None:
        def log_failure(outcome: LedgerOutcome) -> None:
            if outcome.error:
                log.error("recovery of %s: ledger %d: %s", source, outcome.ledger_id, outcome.error)

        repair = await self._repair()
        outcomes = await repair.recover([source], delete_cookies=delete_cookie, missing_ok=True, on_ledger=log_failure)
        if failed := sum(bool(outcome.error) for outcome in outcomes):
            raise BookKeeperError(f"{failed} ledgers could not be recovered")

    async def decommission(self, request: Request) -> Reply:
        if not request.body:
            return text("Null request body for DecommissionService.", 404)
        if request.method != "PUT":
            return NOT_PUT
        asked = request.json_object()
        if not asked.get("bookie_src"):
            return text("Request body not contains bookie_src.", 404)
        source = _bookie(asked["bookie_src"])
        delete = truth(asked.get("delete_cookie"), default=False)
        done = f"Success send decommission Bookie command {source}"
        return self._begin(f"decommission of {source}", lambda: self._decommission(source, delete), done)

    async def _decommission(self, source: BookieId, delete_cookie: bool) -> None:
        def report(now: Progress) -> None:
            if now.warning:
                log.warning("decommission of %s: %s", source, now.warning)
            else:
                log.info("decommission of %s: %d ledgers are left; %s", source, (now.total or 0) - now.done, now.detail)

        bookies = (await self._access.admin()).bookies
        await bookies.decommission(source, delete_cookie=delete_cookie, missing_ok=True, progress=report)

    def _begin(self, name: str, job: Job, response: str) -> Reply:
        return text(response) if self._background.add(name, job) else text("too many jobs are queued; retry later", 503)

    async def marked(self, request: Request) -> Reply:
        missing, excluding = (request.parameters.get(name) for name in ("missingreplica", "excludingmissingreplica"))
        marks = await (await self._repair()).under_replicated(missing=missing, excluding=excluding, workers=False)
        if not marks:
            return text("No under replicated ledgers found", 404)
        if "printmissingreplica" in request.parameters:
            return as_json({str(mark.ledger_id): list(mark.missing) for mark in marks})
        return as_json([mark.ledger_id for mark in marks])

    async def auditor(self, _request: Request) -> Reply:
        found = await (await self._repair()).auditor()
        return text("No auditor elected", 404) if found is None else text(f"Auditor: {found}")

    async def trigger(self, _request: Request) -> Reply:
        try:
            await (await self._repair()).audit()
        except BookKeeperError as error:
            return text(f"Exception when do operation.{error}", 404)
        return text("Success trigger audit.")

    async def delay(self, request: Request) -> Reply:
        repair = await self._repair()
        if request.method == "GET":
            try:
                return text(f"lostBookieRecoveryDelay value: {await repair.delay()}")
            except NotInitialized as error:
                return text(f"Exception when do operation.{error}", 404)
        if request.method != "PUT":
            return text("Not found method. Should be GET or PUT method", 404)
        if not request.body:
            return text("Null request body for lostBookieRecoveryDelay.", 404)
        asked = request.json_object()
        if "delay_seconds" not in asked:
            return text("Request body not contains lostBookieRecoveryDelay.", 404)
        seconds = asked["delay_seconds"]
        if isinstance(seconds, bool) or not isinstance(seconds, int) or not 0 <= seconds < 2**31:
            raise BadBodyError(f"delay_seconds must be an integer from 0 to {2**31 - 1}")
        await repair.set_delay(seconds)
        return text(f"Success set lostBookieRecoveryDelay to {seconds}")
