"""A SeaweedFS server that requires credentials."""

import json
import os
import socket
import subprocess
from contextlib import ExitStack, contextmanager

from pyarrow import fs

from .programs import require
from .waiting import wait_until

BUCKET, ACCESS_KEY, SECRET_KEY = "archive", "test-access", "test/secret+key"
TEAM, TEAM_PREFIX = "team", f"{BUCKET}/teams/a"
"""The access and secret key of a user who may write only below the prefix."""


def client_environment(endpoint):
    """Return the variables with which a process uses the server, and looks for credentials nowhere else."""
    return {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
    }


@contextmanager
def s3_server(directory, volume_mb=16, address="127.0.0.1"):
    """Yield the endpoint URL and an Arrow file system, once `BUCKET` accepts writes. It has up to 32 volumes."""
    weed = require("weed")
    credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
    rights = [f"Read:{BUCKET}", f"List:{BUCKET}", f"Write:{TEAM_PREFIX}/*"]
    team = {"name": TEAM, "credentials": [{"accessKey": TEAM, "secretKey": TEAM}], "actions": rights}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity, team]}))
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    with ExitStack() as held:
        ports = {name: held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for name in names}
    flags = [
        "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-master.peers=none",
        f"-master.volumeSizeLimitMB={volume_mb}", "-volume.max=32", "-volume.minFreeSpace=1MiB",
        "-filer.localSocket=filer.sock",
        "-s3", "-s3.config=s3.json", f"-s3.ip.bind={address}", "-s3.localSocket=s3.sock", "-s3.port.iceberg=0",
        *(f"-{name}={port}" for name, port in ports.items()),
    ]  # fmt: skip
    endpoint, log = f"http://{address}:{ports['s3.port']}", directory / "weed.log"
    keys = {"access_key": ACCESS_KEY, "secret_key": SECRET_KEY}
    files = fs.S3FileSystem(**keys, endpoint_override=endpoint, region="us-east-1", allow_bucket_creation=True)

    def writable():
        assert server.poll() is None, log.read_text()
        try:
            files.create_dir(BUCKET)
            with files.open_output_stream(f"{BUCKET}/ready") as stream:
                stream.write(b"ready")
        except OSError:
            return False
        return True

    command = [weed, "-logtostderr", "server", *flags]
    with log.open("w") as out, subprocess.Popen(command, cwd=directory, stdout=out, stderr=out) as server:
        try:
            wait_until(writable, "SeaweedFS accepts writes", 120)
            yield endpoint, files
        finally:
            server.kill()
