"""The interface to an object store. Keys are relative to its URL, and use `/` as the separator.

Every call may raise `BucketUnavailable`, or never return: the caller sets the deadline. A change that failed in either
way may still take effect at any later time. Reads and listings reflect every change that completed before them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator
from typing import NamedTuple


class ObjectInfo(NamedTuple):
    """An object in a listing."""

    key: str
    size: int


class VersionedObject(NamedTuple):
    """An object's content, and the version for a later `replace`."""

    data: bytes
    version: str


class ObjectStore(ABC):
    """Stores objects atomically and durably."""

    @abstractmethod
    async def get(self, key: str) -> VersionedObject:
        """Read a whole object. Raises `NoSuchObject`."""

    @abstractmethod
    async def get_range(self, key: str, start: int, end: int) -> bytes:
        """Read the bytes from `start` to before `end`, or fewer if the object is shorter. Raises `NoSuchObject`."""

    @abstractmethod
    async def create(self, key: str, data: bytes) -> None:
        """Store a new object. Raises `ObjectChanged` if the key is taken, perhaps by a retry of this very call."""

    @abstractmethod
    async def replace(self, key: str, data: bytes, version: str) -> None:
        """Replace an object. Raises `ObjectChanged` unless it has this version, perhaps due to a retry of this call."""

    @abstractmethod
    async def delete(self, key: str) -> None:
        """Delete an object, if it exists."""

    @abstractmethod
    def list(self, directory: str) -> AsyncGenerator[list[ObjectInfo], None]:
        """Yield pages of all objects whose keys start with `directory` and a slash, in ascending order of keys."""

    @abstractmethod
    async def close(self) -> None:
        """Idempotent."""
