"""The place through which containers pass their join file: a shared directory, or a Kubernetes Secret."""

from __future__ import annotations

import base64
import fcntl
import http.client
import json
import os
import ssl
from collections.abc import Callable, Mapping
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from typing import Any, Protocol

from ...errors import ConfigurationError
from ...security.secret_files import read_secret, write_secret

Entries = Mapping[str, bytes]

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
REQUEST_SECONDS = 10.0


class Exchange(Protocol):
    def update(self, change: Callable[[Entries], Entries]) -> Entries:
        """Replace the entries with no other change in between, and return the result. Blocks, and raises `OSError`."""


class SharedDirectory:
    """Keeps each entry in a file."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __str__(self) -> str:
        return str(self._path)

    def update(self, change: Callable[[Entries], Entries]) -> Entries:
        lock = os.open(self._path, os.O_RDONLY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            before = {path.name: path.read_bytes() for path in self._path.iterdir() if path.is_file()}
            after = change(before)
            for name in before.keys() - after.keys():
                (self._path / name).unlink()
            for name, data in after.items() - before.items():
                write_secret(self._path / name, data)
            return after
        finally:
            os.close(lock)


class KubernetesSecret:
    """Uses the pod's service account, which must be allowed to get and update the Secret."""

    def __init__(self, name: str, environ: Mapping[str, str]) -> None:
        host, port = environ.get("KUBERNETES_SERVICE_HOST"), environ.get("KUBERNETES_SERVICE_PORT", "")
        if not (host and port.isdigit()):
            raise ConfigurationError("--secret works only in a Kubernetes pod: elsewhere, pass --shared")
        self._name = name
        self._address = host, int(port)
        self._path = f"/api/v1/namespaces/{read_secret(str(ACCOUNT / 'namespace'))}/secrets/{name}"

    def __str__(self) -> str:
        return f"the Secret {self._name}"

    def update(self, change: Callable[[Entries], Entries]) -> Entries:
        secret = self._request("GET")
        before = {name: base64.b64decode(text or "") for name, text in (secret.get("data") or {}).items()}
        if (after := change(before)) != before:
            secret["data"] = {name: base64.b64encode(data).decode() for name, data in after.items()}
            self._request("PUT", json.dumps(secret))  # its resourceVersion makes this conditional
        return after

    def _request(self, method: str, body: str | None = None) -> Any:
        tls = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the authorities of older clusters lack key identifiers
        headers = {"Authorization": f"Bearer {read_secret(str(ACCOUNT / 'token'))}", "Content-Type": "application/json"}
        with closing(http.client.HTTPSConnection(*self._address, timeout=REQUEST_SECONDS, context=tls)) as connection:
            try:
                connection.request(method, self._path, body, headers)
                if (response := connection.getresponse()).status == HTTPStatus.OK:
                    return json.load(response)
            except (http.client.HTTPException, ValueError) as error:
                raise OSError(f"the response of Kubernetes is invalid: {type(error).__name__}") from None
        remedy = "; `helm upgrade` creates it again" if response.status == HTTPStatus.NOT_FOUND else ""
        raise OSError(f"Kubernetes responded with {response.status} {response.reason}{remedy}")
