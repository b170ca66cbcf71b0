"""Secrets in files. Errors name the file, never its content."""

from __future__ import annotations

import os
import shlex
import stat
import tempfile
from pathlib import Path

from ..errors import ConfigurationError

MAX_FILE_BYTES = 4 << 20


def read_bytes(path: str, what: str) -> bytes:
    """The content of a small file that errors call `what`. Raises `ConfigurationError`."""
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"cannot read the {what} {path}: {getattr(error, 'strerror', error)}") from None
    if len(data) > MAX_FILE_BYTES:
        raise ConfigurationError(f"the {what} {path} is larger than {MAX_FILE_BYTES >> 20} MiB: check the path")
    return data


def read_text(path: str, what: str) -> str:
    """Like `read_bytes`, for UTF-8 text."""
    try:
        text = read_bytes(path, what).decode("utf-8-sig")
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise ConfigurationError(f"the {what} {path} is not UTF-8 text: save it as UTF-8")
    return text


def read_secret(path: str) -> str:
    """The text of a file without surrounding white space, as Java reads passwords. It may be empty."""
    return read_text(path, "secret file").strip(" \t\r\n")


def secret(value: str | None, path: str | None) -> str | None:
    """A secret that is given directly or in a file. The file wins."""
    return read_secret(path) if path else value


def write_secret(path: Path, data: bytes, *, replace: bool = True) -> None:
    """Write a file that only its owner can read, atomically and durably.

    Raises `OSError`, and without `replace` `FileExistsError`.
    """
    descriptor, temporary = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(descriptor)
        (os.replace if replace else os.link)(temporary, path)
    finally:
        Path(temporary).unlink(missing_ok=True)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def update_secret(path: Path, data: bytes) -> None:
    """Like `write_secret`, but leave a file alone that has this content."""
    if not path.exists() or path.read_bytes() != data:
        write_secret(path, data)


def require_private(path: str | Path, what: str) -> None:
    """Raise `ConfigurationError` if other users have access to a file.

    One that root owns may be readable by its group, which is how systemd and Kubernetes pass secrets to a service.
    """
    try:
        status = os.stat(path)
    except OSError as error:
        raise ConfigurationError(f"cannot read the {what} {path}: {error.strerror}") from None
    if status.st_mode & (stat.S_IRWXO | (stat.S_IWGRP if status.st_uid == 0 else stat.S_IRWXG)):
        raise ConfigurationError(
            f"the {what} {path} is a secret, but other users can access it: run `chmod 600 {shlex.quote(str(path))}`"
        )
