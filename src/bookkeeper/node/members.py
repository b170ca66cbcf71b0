"""The processes of a node: their settings files, commands and HTTP addresses."""

from __future__ import annotations

import re
from collections.abc import Mapping

from ..config import ENVIRONMENT_PREFIXES
from ..processes.supervisor import Child
from .plan import AUTORECOVERY_OFFSET, Plan
from .status import Member

MAINTENANCE_SECONDS = 60


class Members:
    """Writes the settings files of a node's processes, and describes how to run them. Raises `OSError`."""

    def __init__(self, plan: Plan, address: str, environ: Mapping[str, str]) -> None:
        self._plan = plan
        self._address = address
        resolved = ("BOOKIE_CONF", "BOOKKEEPER_URI", *ENVIRONMENT_PREFIXES)  # these would override the files
        self._environment = {key: value for key, value in environ.items() if not key.startswith(resolved)}
        self._conf = self._write("node.conf", {})

    def all(self) -> list[Member]:
        plan, options = self._plan, self._plan.options
        namespace, logs = ("--namespace", options.namespace), options.log_arguments
        members = [self._bookie(number, port) for number, port in enumerate(plan.bookies, 1)]
        members.append(self._autorecovery())
        maintain = ("stream", "maintain", "--every", str(MAINTENANCE_SECONDS), "--create", *namespace)
        members.append(self._client("maintenance", "maintaining the streams ", *maintain))
        backup = ("metadata", "backup", str(plan.directory.backups), "--every", str(options.backup_seconds), *logs)
        members.append(self._client("backup", "keeping backups in ", *backup))
        if options.broker:
            path = plan.directory.write_settings("broker.properties", plan.broker_settings)
            child = self._client(
                "broker", r"bootstrap\.servers=", "broker", "--properties", path, *namespace, *logs
            ).child
            members.append(Member("broker", child, "/ready" if plan.broker_settings["metrics.address"] else None))
        if options.console:
            listen = ("--host", options.console_host, "--port", str(options.console_port))
            members.append(self._client("console", "console=", "console", *listen, *namespace))
        return members

    def _write(self, name: str, own: Mapping[str, str]) -> str:
        settings = {"machineId": self._address, **self._plan.shared, **own}
        return self._plan.directory.write_settings(name, settings)

    def _client(self, name: str, ready_line: str, *command: str) -> Member:
        return Member(name, Child(name, [*command, "--conf", self._conf], self._environment, re.compile(ready_line)))

    def _bookie(self, number: int, port: int) -> Member:
        own = self._plan.bookies[port]
        command = ["bookie", "--conf", self._write(f"bookie-{number}.conf", own), *self._plan.options.log_arguments]
        return Member(f"bookie-{number}", Child(port, command, self._environment), self._probe("bookie"))

    def _autorecovery(self) -> Member:
        port = self._plan.options.status_port + AUTORECOVERY_OFFSET
        conf = self._write("autorecovery.conf", {"httpServerPort": str(port)})
        command = ["autorecovery", "--conf", conf, *self._plan.options.log_arguments]
        child = Child("autorecovery", command, self._environment, re.compile("autorecovery runs as "))
        return Member("autorecovery", child, self._probe("autorecovery"))

    def _probe(self, service: str) -> str | None:
        return f"/api/v1/{service}/is_ready" if self._plan.config.httpServerEnabled else None
