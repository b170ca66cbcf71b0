"""Command line forms of Java's scripts that Typer cannot declare."""

from __future__ import annotations

_DIRECTORY_LISTS = ("-l", "-ledgerdirs", "--ledgerdirs", "-i", "-indexdirs", "--indexdirs")


def translate(command: str, arguments: list[str]) -> list[str]:
    """Convert the argument syntax of Java's `bookkeeper` script to this subcommand's syntax."""
    if command == "bookie":
        return _join_directories(arguments)
    return _shell(arguments) if command == "shell" else arguments


def _join_directories(arguments: list[str]) -> list[str]:
    """Rewrite the directory lists of Java-style arguments as comma-separated values: `-l a b` becomes `-l a,b`."""
    joined: list[str] = []
    for argument in arguments:
        if len(joined) > 1 and joined[-2] in _DIRECTORY_LISTS and not argument.startswith("-"):
            joined[-1] += f",{argument}"
        else:
            joined.append(argument)
    return joined


def _shell(arguments: list[str]) -> list[str]:
    match arguments:
        case ["-conf" | "--conf" | "--profile" | "-c", path, verb, *rest]:
            verb, *rest = _shell([verb, *rest])
            return [verb] if verb.startswith("-") else [verb, "--conf", path, *rest]
        case ["help", *verb]:
            return [*verb[:1], "--help"]
        case ["listbookies", *rest] if len(rest) > 1:  # Java's -h asks for host names, which are always shown
            return [argument for argument in arguments if argument not in ("-h", "-hostnames", "--hostnames")]
    return arguments
