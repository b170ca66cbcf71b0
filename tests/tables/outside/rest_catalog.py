"""Iceberg's own REST catalog server, with its warehouse on an S3 server. It hands out the storage credentials."""

import os
import subprocess
from contextlib import contextmanager

from bookkeeper.runtime.ports import free_port
from tests.support.programs import require
from tests.support.s3 import ACCESS_KEY, BUCKET, SECRET_KEY
from tests.support.waiting import wait_until

from .downloads import JVM, jars

VERSION, JETTY = "1.11.0", "12.1.8"
ARTIFACTS = (
    f"org.apache.iceberg:iceberg-open-api:{VERSION}:test-fixtures",
    f"org.apache.iceberg:iceberg-core:{VERSION}:tests",
    *(f"org.apache.iceberg:iceberg-{name}:{VERSION}" for name in ("core", "aws", "aws-bundle")),
    f"org.eclipse.jetty.ee10:jetty-ee10-servlet:{JETTY}",
    *(f"org.eclipse.jetty.compression:jetty-compression-{name}:{JETTY}" for name in ("server", "gzip")),
    "org.apache.hadoop:hadoop-client-runtime:3.4.2",
    "org.xerial:sqlite-jdbc:3.50.3.0",
    "org.slf4j:slf4j-simple:2.0.17",
)


@contextmanager
def rest_catalog(directory, endpoint):
    """Run the server, and yield its URL."""
    port, log = free_port(), directory / "catalog.log"
    settings = {
        "rest.port": str(port),
        "uri": f"jdbc:sqlite:{directory}/catalog.db",
        "warehouse": f"s3://{BUCKET}/lake",
        "io-impl": "org.apache.iceberg.aws.s3.S3FileIO",
        "include-credentials": "true",
        "client.region": "us-east-1",
        "s3.endpoint": endpoint,
        "s3.path-style-access": "true",
        "s3.access-key-id": ACCESS_KEY,
        "s3.secret-access-key": SECRET_KEY,
    }
    environ = {f"CATALOG_{key.upper().replace('.', '_').replace('-', '__')}": each for key, each in settings.items()}
    environ = os.environ | environ | {"AWS_EC2_METADATA_DISABLED": "true"}
    path = jars("iceberg-rest", *ARTIFACTS) / "*"
    command = [require("java"), *JVM, "-Xmx256m", "-cp", path, "org.apache.iceberg.rest.RESTCatalogServer"]
    with log.open("w") as out, subprocess.Popen(command, env=environ, stdout=out, stderr=out) as server:

        def started():
            assert server.poll() is None, log.read_text()
            return "Started oejs.Server@" in log.read_text()

        try:
            wait_until(started, "the catalog's start", 300)
            yield f"http://127.0.0.1:{port}"
        finally:
            server.kill()
