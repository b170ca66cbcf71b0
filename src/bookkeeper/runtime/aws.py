"""Finds the credentials, the region and the endpoint of an S3 bucket, for whichever library then uses it.

The libraries disagree if each searches by itself: `obstore` reads no profile, and only Arrow reads a profile's region.
So `botocore` searches as AWS's own tools do, and the others get its result. Nothing here is asynchronous.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import Any

from botocore.config import Config
from botocore.configprovider import ConfiguredEndpointProvider
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError
from botocore.session import Session

DEFAULT_REGION = "us-east-1"
KEYS_LIFETIME = timedelta(minutes=9)
"""How long the result of `S3Bucket.keys` is valid. `botocore` renews keys at the latest ten minutes before they end."""
_ONE_REQUEST = Config(connect_timeout=10, read_timeout=30, retries={"total_max_attempts": 1})


@dataclass(frozen=True)
class AwsKeys:
    access_key: str
    secret_key: str = field(repr=False)
    token: str | None = field(default=None, repr=False)


class S3Bucket:
    """The access to one bucket. What is not given is looked up at its first use, which raises `OSError`."""

    def __init__(
        self, name: str, *, region: str | None = None, endpoint: str | None = None, keys: AwsKeys | None = None
    ) -> None:
        self.name = name
        self._region = region
        self._endpoint = endpoint
        self._session = Session()
        if keys is not None:
            self._session.set_credentials(keys.access_key, keys.secret_key, keys.token)

    def keys(self) -> AwsKeys:
        """Return keys for the next requests. They differ from the last ones once a role's session was renewed."""
        with _translated():
            credentials = self._session.get_credentials()
            if credentials is None:
                raise NoCredentialsError
            frozen = credentials.get_frozen_credentials()
        return AwsKeys(frozen.access_key, frozen.secret_key, frozen.token)

    @cached_property
    def endpoint(self) -> str | None:
        """The URL of the store, or None for the region's usual one."""
        if self._endpoint is not None:
            return self._endpoint
        session = self._session
        with _translated():
            if session.get_config_variable("ignore_configured_endpoint_urls"):
                return None
            found: str | None = ConfiguredEndpointProvider(
                session.full_config, session.get_scoped_config(), "s3"
            ).provide()
        return found

    @property
    def ca_bundle(self) -> str | None:
        """The file with the authorities that sign the store's certificate, or None for the usual ones."""
        with _translated():
            path: str | None = self._session.get_config_variable("ca_bundle")
        return path

    @cached_property
    def region(self) -> str:
        """The region that the store names for the bucket, because `obstore` follows no redirect, or else the user's."""
        if self._region is not None:
            return self._region
        with _translated():
            configured = os.environ.get("AWS_REGION") or self._session.get_config_variable("region") or DEFAULT_REGION
            client = self._session.create_client("s3", configured, endpoint_url=self.endpoint, config=_ONE_REQUEST)
            try:
                response = client.head_bucket(Bucket=self.name)
            except ClientError as error:  # a denial names the region too
                response = error.response
            finally:
                client.close()
        return str(response["ResponseMetadata"]["HTTPHeaders"].get("x-amz-bucket-region") or configured)

    def obstore_arguments(self) -> dict[str, Any]:
        """Return the arguments of `obstore.store.S3Store`, which then asks this object for its keys."""
        arguments: dict[str, Any] = {
            "bucket": self.name,
            "region": self.region,
            "credential_provider": self._obstore_credential,
        }
        if self.endpoint is not None:
            arguments["endpoint"] = self.endpoint
            arguments["client_options"] = {"allow_http": self.endpoint.startswith("http:")}
        return arguments

    def _obstore_credential(self) -> dict[str, Any]:
        keys = self.keys()
        return {
            "access_key_id": keys.access_key,
            "secret_access_key": keys.secret_key,
            "token": keys.token,
            "expires_at": datetime.now(UTC) + KEYS_LIFETIME,
        }


@contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except (BotoCoreError, ClientError) as error:
        raise OSError(str(error)) from error
