"""A schema registry on the loopback interface, with the part of Confluent's REST API that clients use for records."""

import base64
import json
import re
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit


class SchemaRegistry:
    """Serves while in a `with` block. The next `failures` requests get the status 503."""

    def __init__(self, *, login=None, identity=None):
        self.schemas, self.subjects, self.failures = [], {}, 0
        self.in_other_contexts = {}
        """Schemas by subject and id, which only a request with that subject finds."""
        self._authorization = login and f"Basic {base64.b64encode(login.encode()).decode()}"
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self._server.registry = self
        if identity is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(identity.combined)
            self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.url = f"{'https' if identity else 'http'}://127.0.0.1:{self._server.server_port}"

    def __enter__(self):
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def respond(self, target, authorization, body):
        path = urlsplit(target).path
        subject = dict(parse_qsl(urlsplit(target).query)).get("subject")
        if self.failures:
            self.failures -= 1
            return 503, {"error_code": 50301, "message": "Unavailable"}
        if authorization != self._authorization:
            return 401, {"error_code": 401, "message": "Unauthorized"}
        if found := re.fullmatch(r"/schemas/ids/(\d+)", path):
            if schema := self.in_other_contexts.get((subject, int(found[1]))):
                return 200, schema
            if not 0 < int(found[1]) <= len(self.schemas):
                return 404, {"error_code": 40403, "message": "Schema not found"}
            return 200, self.schemas[int(found[1]) - 1]
        if found := re.fullmatch(r"/subjects/([^/]+)(?:/versions(?:/(\d+))?)?", path):
            return 200, self._version(unquote(found[1]), found[2], body)
        return 404, {"error_code": 404, "message": "HTTP 404 Not Found"}

    def _version(self, subject, number, body):
        versions = self.subjects.setdefault(subject, [])
        for known in (self.schemas, versions) if body else ():
            if body not in known:
                known.append(body)
        schema = body or versions[int(number) - 1]
        return {
            **schema,
            "subject": subject,
            "id": self.schemas.index(schema) + 1,
            "version": versions.index(schema) + 1,
        }


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "null")
        status, response = self.server.registry.respond(self.path, self.headers["Authorization"], body)
        data = json.dumps(response).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/vnd.schemaregistry.v1+json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_POST = do_GET  # noqa: N815

    def log_message(self, *_):
        pass
