"""The commands of `bookkeeper stream`, which write, read and manage streams."""

from __future__ import annotations

from collections.abc import Callable

from ..options import Commands
from . import append, archives, check, manage, policy, read, sinks

app = Commands("Create, append to, read, follow, inspect, truncate and delete streams (unbounded logs).")

COMMANDS: dict[str, Callable[..., None]] = {
    "create": manage.create,
    "add-columns": manage.add_columns,
    "list": manage.list_,
    "info": manage.info,
    "append": append.append,
    "read": read.read,
    "tail": read.tail,
    "subscribers": manage.subscribers,
    "sinks": sinks.sinks,
    "archives": archives.archives,
    "verify": check.verify,
    "truncate": manage.truncate,
    "policy": policy.policy,
    "enable-merging": policy.enable_merging,
    "purge": manage.purge,
    "compact": manage.compact,
    "maintain": check.maintain,
    "recover": manage.recover,
    "seal": manage.seal,
    "rename": manage.rename,
    "delete": manage.delete,
}

for _name, _command in COMMANDS.items():
    app.command(_name)(_command)
