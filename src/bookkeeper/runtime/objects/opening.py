"""Chooses the object store for a bucket's URL."""

from __future__ import annotations

from urllib.parse import unquote, urlsplit

from ...errors import ConfigurationError
from ...version import install_hint
from ..api import Runtime
from ..object_store import ObjectStore
from .directory import DirectoryObjects

_FORMS = "s3://BUCKET/PREFIX, or file:///DIRECTORY for a cluster on one machine"


def open_objects(url: str, runtime: Runtime) -> ObjectStore:
    """Implement `Runtime.open_objects`."""
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ConfigurationError(f"the bucket's URL is invalid ({error}); write {_FORMS}") from None

    has_extras = "@" in parts.netloc or parts.query or parts.fragment
    if has_extras:  # the message must not repeat the URL, which may contain a secret
        raise ConfigurationError(
            "the bucket's URL cannot contain credentials or options, because all clients can read it; "
            "give those to each server as AWS's own tools expect them, for example in AWS_ACCESS_KEY_ID"
        )

    if parts.scheme == "file" and not parts.netloc and parts.path.startswith("/"):
        return DirectoryObjects(unquote(parts.path), runtime)
    if parts.scheme != "s3" or not parts.netloc:
        raise ConfigurationError(f"{url!r} is not the URL of a bucket; write {_FORMS}")
    if ":" in parts.netloc:
        raise ConfigurationError(f"{url!r} names a server instead of a bucket; put its address in AWS_ENDPOINT_URL")

    try:
        from .s3 import S3Objects
    except ImportError as error:
        raise ConfigurationError(f"a bucket on S3 needs obstore and botocore: {install_hint('s3')}") from error
    return S3Objects(parts.netloc, parts.path.strip("/"))
