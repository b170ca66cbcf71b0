"""Gives Arrow, `deltalake` and `obstore` the same credentials, region and endpoint for a table on S3.

The address and Hadoop's settings come first, and then the AWS SDK's usual sources.
"""

from __future__ import annotations

from dataclasses import replace
from urllib.parse import parse_qsl, unquote, urlencode

from pyarrow import fs

from ...runtime.aws import AwsKeys, S3Bucket
from ...spark.errors import OptionError
from ...spark.files import setting
from ...streams.archive.location import Location, LocationError


class S3Folder:
    """A location on S3. Its methods raise `OSError` if the SDK finds no credentials or cannot reach the store."""

    def __init__(self, place: Location) -> None:
        self._place = place
        query = dict(parse_qsl(place.query))
        host = query.get("endpoint_override")
        endpoint = host and f"{query.get('scheme', 'https')}://{host}"
        self.bucket = S3Bucket(place.host, region=query.get("region"), endpoint=endpoint, keys=_given_keys(place))
        self._opened: tuple[AwsKeys, tuple[fs.FileSystem, str]] | None = None

    def resolved(self) -> Location:
        """Return the location with its region and endpoint, so that tasks need not look those up."""
        query = dict(parse_qsl(self._place.query))
        query["region"] = self.bucket.region
        if self.bucket.endpoint is not None:
            query["scheme"], _, query["endpoint_override"] = self.bucket.endpoint.partition("://")
        return replace(self._place, query=urlencode(query, safe=":"))

    def open_files(self) -> tuple[fs.FileSystem, str]:
        """Return Arrow's file system and the path in it. Arrow keeps its keys, so renewed ones need a new object."""
        keys = self.bucket.keys()
        if self._opened is None or self._opened[0] != keys:
            settings = {
                "fs.s3a.access.key": keys.access_key,
                "fs.s3a.secret.key": keys.secret_key,
                "fs.s3a.session.token": keys.token,
            }
            self._opened = keys, self.resolved().open(settings.get)
        return self._opened[1]

    def delta_options(self) -> dict[str, str]:
        """Return the present settings of `deltalake`."""
        keys = self.bucket.keys()
        options = {
            "aws_access_key_id": keys.access_key,
            "aws_secret_access_key": keys.secret_key,
            "aws_region": self.bucket.region,
        }
        if keys.token is not None:
            options["aws_session_token"] = keys.token
        if self.bucket.endpoint is not None:
            options["aws_endpoint_url"] = self.bucket.endpoint
            options["allow_http"] = str(self.bucket.endpoint.startswith("http:"))
        return options


def _given_keys(place: Location) -> AwsKeys | None:
    if login := place.authority.rpartition("@")[0]:
        access_key, _, secret_key = login.partition(":")
        return AwsKeys(unquote(access_key), unquote(secret_key))
    try:
        found = place.hadoop_credentials(setting)
    except LocationError as error:
        raise OptionError(str(error)) from error
    if found.get("anonymous"):
        raise OptionError(f"writing the table {place.name} needs credentials; remove the anonymous provider")
    return AwsKeys(found["access_key"], found["secret_key"], found["session_token"]) if found else None
