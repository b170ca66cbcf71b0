"""A small REST catalog in front of a SQL one. It throttles, loses responses and lets credentials expire on request."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from pyiceberg import exceptions
from pyiceberg.catalog.rest import CreateTableRequest
from pyiceberg.table import CommitTableRequest
from pyiceberg.table.update import RemoveSnapshotsUpdate

from bookkeeper.tables.formats.iceberg.history import Expiry

LOST_RESPONSE = 0
_STATUSES = {
    exceptions.NoSuchTableError: 404,
    exceptions.NoSuchNamespaceError: 404,
    exceptions.CommitFailedException: 409,
    exceptions.TableAlreadyExistsError: 409,
    exceptions.NamespaceAlreadyExistsError: 409,
    exceptions.ForbiddenError: 403,
    ValueError: 400,
}


class FaultyCatalog(ThreadingHTTPServer):
    def __init__(self, catalog):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.catalog, self.uri = catalog, f"http://127.0.0.1:{self.server_port}"
        self.faults = []
        """The statuses of the next requests."""
        self.session = 0
        """Only clients that have fetched their configuration since this changed are let in."""
        self.stages, self.takes_locations, self.defaults = True, True, {}
        self.creates_namespaces = True

    def respond(self, method, path, body):
        match path[1:]:
            case ["namespaces", namespace]:
                return {"namespace": [namespace], "properties": self.catalog.load_namespace_properties(namespace)}
            case ["namespaces"]:
                if not self.creates_namespaces:
                    raise exceptions.ForbiddenError
                self.catalog.create_namespace(tuple(body["namespace"]))
                return body
            case ["namespaces", namespace, "tables"]:
                table = self._create(namespace, CreateTableRequest(**{"location": None} | body))
            case ["namespaces", namespace, "tables", name]:
                table = self.catalog.load_table((namespace, name))
                if method == "POST":
                    request = CommitTableRequest(**body)
                    table = self.catalog.commit_table(table, request.requirements, tuple(self._updates(request)))
        return {"metadata-location": table.metadata_location, "metadata": json.loads(table.metadata.model_dump_json())}

    def _create(self, namespace, request):
        if (request.stage_create and not self.stages) or (request.location and not self.takes_locations):
            raise ValueError("not supported")
        arguments = (namespace, request.name), request.table_schema, request.location
        if request.stage_create:
            return self.catalog.create_table_transaction(*arguments)._table
        return self.catalog.create_table(*arguments, properties=self.defaults | request.properties)

    def _updates(self, request):
        """Remove snapshots as Iceberg 1.8.1 does."""
        for each in request.updates:
            if isinstance(each, RemoveSnapshotsUpdate) and len(each.snapshot_ids) != 1:
                raise ValueError("an update must remove exactly one snapshot")
            yield Expiry(snapshot_ids=each.snapshot_ids) if isinstance(each, RemoveSnapshotsUpdate) else each


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        server, path = self.server, self.path.partition("?")[0].split("/")[2:]
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        fault = server.faults.pop(0) if server.faults else None
        status, result = fault or 200, None
        if path == ["config"]:
            result = {"defaults": {}, "overrides": {"prefix": str(server.session)}}
        elif path[0] != str(server.session):
            status = 401
        elif not fault:
            try:
                result = server.respond(self.command, path, body)
            except tuple(_STATUSES) as error:
                status = next(each for kind, each in _STATUSES.items() if isinstance(error, kind))
        if fault == LOST_RESPONSE:
            return
        if status != 200:
            kind = "ThrottlingException" if fault == 400 else "Error"  # as AWS Glue responds
            result = {"error": {"message": f"status {status}", "type": kind, "code": status}}
        self.send_response(status)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(json.dumps(result).encode())

    do_POST = do_HEAD = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


@contextmanager
def faulty_catalog(catalog):
    with FaultyCatalog(catalog) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
