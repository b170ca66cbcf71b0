"""Apicurio Registry, in memory and on the loopback interface. Maven fetches it on first use."""

import os
import re
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.support.golden import extract
from tests.support.programs import require
from tests.support.waiting import wait_until

VERSION = "2.3.1.Final"


def _archive():
    cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "bookkeeper-interop")
    path = cache / f"apicurio-registry-app-{VERSION}-all.tar.gz"
    if not path.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as folder:
            artifact = f"-Dartifact=io.apicurio:apicurio-registry-app:{VERSION}:tar.gz:all"
            words = ["-q", "-B", "dependency:copy", artifact, f"-DoutputDirectory={folder}"]
            subprocess.run([require("mvn"), *words], cwd=folder, check=True)
            Path(folder, path.name).rename(path)
    return path


@contextmanager
def apicurio(directory):
    """Run the registry, and yield the URL of its Confluent API."""
    extract(_archive(), directory)
    jvm = ["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
    settings = ["-Dquarkus.http.host=127.0.0.1", "-Dquarkus.http.port=0"]
    command = [require("java"), *jvm, *settings, "-jar", f"apicurio-registry-app-{VERSION}-runner.jar"]
    log = directory / "registry.log"
    with log.open("w") as output, subprocess.Popen(command, cwd=directory, stdout=output, stderr=output) as server:

        def address():
            assert server.poll() is None, log.read_text()
            return re.search(r"Listening on: (http://127\.0\.0\.1:\d+)", log.read_text())

        try:
            wait_until(address, "the registry's start", 300)
            yield f"{address()[1]}/apis/ccompat/v6"
        finally:
            server.kill()
