"""Decides which errors the job retries. No I/O.

Libraries, catalogs and stores fail in too many ways to list. So only this package's own verdicts are permanent, such as
a bad record or option, and every other error is retried.
"""

from __future__ import annotations

import re

from ..errors import BookieRequestError, BookKeeperError
from ..spark.errors import JobError, OptionError, ReplicasUnavailableError, is_outage


class TransientError(JobError):
    """Something has failed for a reason that may pass."""


class CommitConflictError(TransientError):
    """Another writer has changed the table since it was loaded."""


class ClusterError(TransientError):
    """A task could not reach the bookies or the metadata store."""


class RegistryUnavailableError(TransientError):
    """The schema registry is unreachable or overloaded."""


class RefusalError(BookKeeperError):
    """An address or a credential does not work. That is a mistake at the start, and an outage once it has worked."""


class BadAccessError(RefusalError, OptionError):
    """A store or a catalog does not accept the job's settings."""

    @classmethod
    def of_store(cls, location: str, error: OSError) -> BadAccessError:
        return cls(f"cannot access {location}: {error}; check the endpoint and credentials")


class RegistryRefusalError(BadAccessError):
    """The schema registry does not accept the job's settings. Only a batch with records can show that."""


class DeniedError(RefusalError, JobError):
    """A file or a catalog is out of the job's reach."""


_DENIALS = PermissionError, NotADirectoryError, FileExistsError


def is_cluster_outage(error: BaseException) -> bool:
    return isinstance(error, ClusterError | ReplicasUnavailableError | BookieRequestError) or is_outage(error)


def is_transient(error: BaseException) -> bool:
    return isinstance(error, TransientError) or is_cluster_outage(error)


def classified(error: Exception, subject: str = "") -> BookKeeperError:
    """Return an error of this package for any error, with that as its cause."""
    if isinstance(error, BookKeeperError):
        return error
    text = str(error) if isinstance(error, OSError) else f"{type(error).__name__}: {error}"
    text = re.sub(r"\x1b\[[\d;]*m", "", text)  # `deltalake` colours its errors
    found = (DeniedError if isinstance(error, _DENIALS) else TransientError)(subject + text)
    found.__cause__ = error
    return found


def classified_for_step(error: Exception, table: str, *, has_opened: bool, has_stored: bool) -> BookKeeperError:
    """Like `classified`, but a refusal counts as transient once the service has accepted this run's settings.

    Opening the table proves that for a store or a catalog, and storing a record for the schema registry.
    """
    found = classified(error, f"table {table}: ")
    if not isinstance(found, RefusalError):
        return found
    has_worked = has_stored if isinstance(found, RegistryRefusalError) else has_opened
    return TransientError(str(found)) if has_worked else found
