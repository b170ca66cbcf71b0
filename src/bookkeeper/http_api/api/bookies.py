"""The endpoints that list the cluster's bookies and summarise its state (spec autorecovery-admin §9.2)."""

from __future__ import annotations

from collections.abc import Mapping

from ...administration import BookieState
from ...web.messages import Handler, Reply, Request, as_json, only, text
from ..java_formats import cluster_info, size_text
from .access import Access


class BookieEndpoints:
    """Serves `/heartbeat`, the bookie lists and `cluster_info`, in any process of the cluster."""

    def __init__(self, access: Access) -> None:
        self._access = access

    def handlers(self) -> Mapping[str, Handler]:
        """Return the request handlers by URL path."""
        return {
            "/heartbeat": self.heartbeat,
            "/api/v1/bookie/list_bookies": only("GET", self.list),
            "/api/v1/bookie/list_bookie_info": only("GET", self.space),
            "/api/v1/bookie/cluster_info": only("GET", self.cluster, "Only GET is supported."),
        }

    async def heartbeat(self, _request: Request) -> Reply:
        return text("OK\n")

    async def list(self, request: Request) -> Reply:
        bookies = (await self._access.admin()).bookies
        found = await bookies.ids(
            BookieState.READ_ONLY if request.parameters.get("type") == "ro" else BookieState.WRITABLE
        )
        if not request.flag("print_hostnames"):
            return as_json(dict.fromkeys(found))
        return as_json({bookie: (await bookies.address(bookie)).host for bookie in found})

    async def space(self, _request: Request) -> Reply:
        found = await (await self._access.admin()).client.bookie_info()
        if not found:
            return text("Not found any Bookie info.", 404)

        def shown(free: int, total: int) -> str:
            return f"{{Free: {size_text(free)}, Total: {size_text(total)}}}"

        lines: dict[str, str] = {bookie: f": {shown(info.free, info.total)}," for bookie, info in sorted(found.items())}
        total = shown(sum(info.free for info in found.values()), sum(info.total for info in found.values()))
        return as_json({**lines, "ClusterInfo: ": total})

    async def cluster(self, _request: Request) -> Reply:
        return as_json(cluster_info(await (await self._access.admin()).cluster.status()))
