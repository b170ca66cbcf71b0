"""The option `profile`. Plans and tasks hold only the file's path, and each process reads it."""

from __future__ import annotations

from pathlib import Path

from ..errors import ConfigurationError
from .errors import OptionError
from .option_table import OptionValues

DEFAULT_NAMESPACE = "/streams"


def locate(profile: str) -> str:
    """Return a profile's path on this machine. Spark's `--files` puts a copy into each executor's working directory."""
    for path in (Path(profile), Path(Path(profile).name)):
        try:
            if path.is_file():
                return str(path.absolute())
        except (OSError, ValueError):
            continue  # such as the home directory of the driver's user
    raise OptionError(
        f"cannot find the profile {profile.partition(chr(10))[0]!r}: put the file at that path on the driver and all "
        "executors, or send it with Spark's --files"
    )


def uri_of(given: OptionValues, *, namespace: bool) -> str:
    """Return the option `uri`. With a profile it can be omitted, or be a namespace's path. Raises `OptionError`."""
    uri = str(given["uri"]).strip()
    if "profile" not in given or (uri and not uri.startswith("/")):
        return uri
    from ..config import ClientConfiguration  # slow, and many of Spark's processes only parse options
    from ..metadata.uri import configured_service_uri
    from ..security.profiles import load_profile
    from ..streams.namespaces.address import namespace_address

    try:
        cluster = configured_service_uri(load_profile(ClientConfiguration, locate(given["profile"])))
        return namespace_address(cluster, uri or DEFAULT_NAMESPACE) if namespace else cluster
    except ConfigurationError as error:
        raise OptionError(str(error)) from error
