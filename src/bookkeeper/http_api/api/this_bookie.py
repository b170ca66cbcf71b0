"""The endpoints for the state, mode and files of the bookie in this process (spec autorecovery-admin §9.2)."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from ...bookie.bookie import Bookie
from ...bookie.file_names import INDEX_SUFFIX, JOURNAL_SUFFIX, LOG_SUFFIX, current, journal_name
from ...config import ServerConfiguration
from ...errors import BookKeeperError
from ...runtime import Runtime
from ...web.messages import BadBodyError, Handler, Reply, Request, as_json, only, text, truth
from .access import Access

log = logging.getLogger(__name__)

NOT_READY = text("Bookie is not fully started yet", 503)

KINDS = {"journal": "journal files", "entrylog": "entrylog files", "index": "index files"}


class ThisBookieEndpoints:
    """Serves the endpoints of this process's bookie. They respond with 503 until it has started."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration, bookie: Bookie, access: Access) -> None:
        self._config = config
        self._bookie = bookie
        self._access = access
        self._files = runtime.files
        self._disk = runtime.workers("http files")

    def handlers(self) -> Mapping[str, Handler]:
        """Return the request handlers by URL path."""
        root = "/api/v1/bookie"
        serving = {
            f"{root}/info": only("GET", self.space, "Only GET is supported."),
            f"{root}/state": only("GET", self.state, "Only support GET method to retrieve bookie state."),
            f"{root}/state/readonly": self.mode,
            f"{root}/sanity": only("GET", self.sanity, "Only support GET method to run bookie sanity test."),
            f"{root}/last_log_mark": only("GET", self.marks),
            f"{root}/list_disk_file": only("GET", self.disk_files),
            f"{root}/expand_storage": only("PUT", self.expand),
        }
        probe = only("GET", self.ready, "Only support GET method to retrieve bookie is ready.")
        return {f"{root}/is_ready": probe, **{path: self.when_ready(each) for path, each in serving.items()}}

    def when_ready(self, handler: Handler) -> Handler:
        """Wrap a handler so that it responds with 503 until the bookie has started."""

        async def guarded(request: Request) -> Reply:
            return await handler(request) if self._bookie.serving else NOT_READY

        return guarded

    async def close(self) -> None:
        await self._disk.close()

    async def ready(self, _request: Request) -> Reply:
        if not self._bookie.serving:
            return NOT_READY
        if self._bookie.state.stalled:
            return text(f"a disk hangs: {', '.join(self._bookie.parts.stalls.stalled)}", 503)
        return text("OK")

    async def space(self, _request: Request) -> Reply:
        total, usable = await self._bookie.parts.disks.total_and_usable()
        return as_json({"freeSpace": usable, "totalSpace": total})

    async def state(self, _request: Request) -> Reply:
        state = self._bookie.state
        return as_json(
            {
                "running": state.running,
                "readOnly": state.read_only,
                "shuttingDown": state.shutting_down,
                "availableForHighPriorityWrites": state.high_priority_available,
            }
        )

    async def mode(self, request: Request) -> Reply:
        """Report whether the bookie is read-only, or switch it between read-only and writable."""
        state = self._bookie.state
        if request.method == "PUT":
            asked = request.json_object()
            if unknown := asked.keys() - {"readOnly"}:
                raise BadBodyError(f"unknown fields: {', '.join(sorted(unknown))}")
            if truth(asked.get("readOnly"), default=False):
                if not self._config.readOnlyModeEnabled:
                    return text("Bookie is disabled ReadOnly mode, cannot transit to readOnly mode", 400)
                state.to_read_only("requested through the HTTP API", manual=True)
            elif state.forced_read_only:
                return text("Bookie is in forceReadOnly mode, cannot transit to writable mode", 400)
            else:
                state.to_writable("requested through the HTTP API", manual=True)
            await state.settled()
        elif request.method != "GET":
            return text("Unsupported method. Should be GET or PUT method", 404)
        return as_json({"readOnly": state.read_only})

    async def sanity(self, _request: Request) -> Reply:
        passed = False
        if not self._bookie.state.read_only:
            try:
                await (await self._access.admin()).bookies.test(self._bookie.bookie_id)
                passed = True
            except BookKeeperError as error:
                log.warning("the sanity test failed: %s", error)
        return as_json({"passed": passed, "readOnly": self._bookie.state.forced_read_only})

    async def marks(self, _request: Request) -> Reply:
        found = {}
        for journal in self._bookie.journals:
            mark = await journal.retention.read_mark(journal.index)
            name = journal_name(mark.journal_id)
            found[f"LastLogMark: Journal Id - {mark.journal_id}({name})"] = f"Pos - {mark.offset}"
        return as_json(found)

    async def disk_files(self, request: Request) -> Reply:
        asked = request.parameters.get("file_type")
        kinds = [asked] if asked in KINDS else list(KINDS)
        directories = self._bookie.directories
        roots = {
            "journal": (directories.journal, JOURNAL_SUFFIX),
            "entrylog": (directories.ledger, LOG_SUFFIX),
            "index": (directories.index, INDEX_SUFFIX),
        }
        return as_json(
            {KINDS[kind]: "".join([f"{name} \t" for name in await self._named(*roots[kind])]) for kind in kinds}
        )

    async def _named(self, roots: tuple[str, ...], suffix: str) -> list[str]:
        """List the files in these bookie directories whose names end with `suffix`."""
        found = [name for root in roots for name in await self._disk.submit(self._files.listdir, current(root))]
        return sorted(name for name in found if name.endswith(suffix))

    async def expand(self, _request: Request) -> Reply:
        """Refuse to expand the storage, because a running bookie cannot add directories."""
        return text(
            "Exception while updating cookie for storage expansion: directories cannot be added at run time; "
            "stop the bookie and run `bookkeeper disks add`",
            500,
        )
