"""Lists the public surface of the importable `bookkeeper`, one fact per line.

A compatible change only adds facts, apart from those that end in "required": it only removes those.
"""

import dataclasses
import enum
import importlib
import importlib.util
import inspect
from contextlib import AsyncExitStack
from unittest.mock import MagicMock

import pydantic
import typer.main

import bookkeeper.config

MODULES = (
    "bookkeeper",
    "bookkeeper.sync",
    "bookkeeper.errors",
    "bookkeeper.spark",
    "bookkeeper.administration",
    "bookkeeper.broker",
    "bookkeeper.streams",
    "bookkeeper.streams.topics",
    "bookkeeper.testing",
    "pyspark_bookkeeper",
)

DOCUMENTED = {
    "bookkeeper.administration.bookies": "Bookies",
    "bookkeeper.administration.repair": "Repairs",
    "bookkeeper.administration.rebalancing": "Rebalancing",
    "bookkeeper.administration.losses": "Losses",
    "bookkeeper.administration.ledgers": "Ledgers",
    "bookkeeper.administration.cluster": "Cluster",
    "bookkeeper.administration.low_level": "LowLevel",
    "bookkeeper.administration.quotas": "Quotas",
    "bookkeeper.administration.tier": "Tier",
    "bookkeeper.client.placement.policy": "EnsemblePlacementPolicy",
    "bookkeeper.client.placement.resolver": "DNSToSwitchMapping",
    "bookkeeper.security.providers": "BookieAuthProvider ClientAuthProvider Peer",
    "bookkeeper.spark.jobs.export": "exported_paths",
    "bookkeeper.streams.topics.acls": (
        "Acl AclFilter Acls InvalidAclError Operation PatternType Permission ResourceType"
    ),
}
"""The public names of modules that are otherwise internal."""

INTERNAL = {"bookkeeper.errors.text_of"}
"""Helpers that the project's packages share. They are in a public module, but are not offered to applications."""

CONSTRUCTED = {"Acls", "Broker", "EmbeddedCluster", "Topics"}
"""Applications call these classes; other handles come from factory functions."""

PROTOCOLS = {"__aenter__", "__aiter__", "__await__", "__enter__", "__getitem__", "__iter__", "__len__"}


def exists(module):
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:
        return False


def is_ours(value):
    return getattr(value, "__module__", "").startswith(("bookkeeper", "pyspark_bookkeeper"))


def parameters(name, function):
    for position, each in enumerate(inspect.signature(function).parameters.values()):
        if each.name in ("self", "cls"):
            continue
        if each.kind in (each.VAR_KEYWORD, each.VAR_POSITIONAL):
            yield f"{name} {each.kind.name}"
            continue
        if each.kind is not each.POSITIONAL_ONLY:
            yield f"{name} {each.name}="
        if each.kind is not each.KEYWORD_ONLY:
            yield f"{name} {each.name}@{position}"
        if each.default is each.empty:
            yield f"{name} {each.name} required"


def members(name, cls):
    if issubclass(cls, BaseException):
        yield from (f"{name} is {base.__name__}" for base in cls.__mro__[1:] if base not in Exception.__mro__)
        if hasattr(cls, "code"):
            yield f"{name} code {cls.code}"
        return
    if issubclass(cls, enum.Enum):
        yield from (f"{name}.{key} is {member.value}" for key, member in cls.__members__.items())
        return
    if dataclasses.is_dataclass(cls) or issubclass(cls, tuple) or cls.__name__ in CONSTRUCTED:
        yield from parameters(name, cls)
    for key in {key for base in cls.__mro__ if is_ours(base) for key in vars(base)}:
        inherited = issubclass(cls, pydantic.BaseModel) and key.startswith("model_")
        if (key in PROTOCOLS or not key.startswith("_")) and not inherited:
            yield f"{name}.{key}"
            member = getattr(cls, key)
            if inspect.isfunction(member) or inspect.ismethod(member):
                yield from parameters(f"{name}.{key}", member)


def api():
    for module_name in filter(exists, (*MODULES, *DOCUMENTED)):
        module = importlib.import_module(module_name)
        if module_name in DOCUMENTED:
            keys = [key for key in DOCUMENTED[module_name].split() if hasattr(module, key)]
        else:
            keys = getattr(module, "__all__", None) or [key for key, value in vars(module).items() if is_ours(value)]
        for key in keys:
            if (key.startswith("_") and key != "__version__") or f"{module_name}.{key}" in INTERNAL:
                continue
            name, value = f"{module_name}.{key}", getattr(module, key)
            yield name
            if inspect.isclass(value):
                yield from members(name, value)
            elif inspect.isfunction(value):
                yield from parameters(name, value)
    if exists(fixtures := "bookkeeper.testing.fixtures"):
        yield from (
            f"{fixtures}.{key}" for key in dir(importlib.import_module(fixtures)) if key.startswith("bookkeeper_")
        )


def command_facts(name, command):
    context = command.make_context(name, [], resilient_parsing=True)
    command = context.command  # loads a lazy command
    yield name
    position = 0
    for each in command.params:
        if each.param_type_name == "argument":
            labels = [f"argument@{position}"]
            position += 1
        else:
            labels = [flag + ("" if each.is_flag else "=") for flag in (*each.opts, *each.secondary_opts)]
        yield from (f"{name} {label}" for label in labels)
        if each.required:
            yield f"{name} {labels[0]} required"
    if hasattr(command, "list_commands"):
        for sub in command.list_commands(context):
            yield from command_facts(f"{name}/{sub}", command.get_command(context, sub))


def commands():
    module = importlib.import_module("bookkeeper.cli.app" if exists("bookkeeper.cli.app") else "bookkeeper.cli.main")
    return command_facts("bookkeeper", typer.main.get_command(module.app))


def settings():
    for cls in (bookkeeper.config.ClientConfiguration, bookkeeper.config.ServerConfiguration):
        yield from (f"{cls.__name__} {key}" for key in cls.model_fields)
        yield from (f"accepted {key}" for key in cls.known_keys())
    yield from (f"accepted {key}" for key in bookkeeper.config.IGNORED_KEYS)
    if exists("bookkeeper.broker"):
        fields = importlib.import_module("bookkeeper.broker").BrokerConfiguration.model_fields
        yield from (f"broker {field.alias}" for field in fields.values())
    if exists(table := "bookkeeper.spark.option_table"):
        yield from (f"spark {name}" for section in importlib.import_module(table).SECTIONS for name in section.options)


def routes():
    for module in filter(exists, ("bookkeeper.admin.service", "bookkeeper.http_api.service")):
        _api = importlib.import_module(module)._api
        config = bookkeeper.config.ServerConfiguration.from_mapping({"metadataServiceUri": "memory://surface"})
        for process, bookie in (("bookie", MagicMock()), ("autorecovery", None)):
            yield from (
                f"{process} {path}" for path in _api(MagicMock(), config, MagicMock(), bookie, AsyncExitStack())
            )


PARTS = {"api": api, "commands": commands, "settings": settings, "routes": routes}

if __name__ == "__main__":
    for part, facts in PARTS.items():
        for fact in sorted(set(facts())):
            print(part, fact)
