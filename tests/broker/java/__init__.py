"""Apache Kafka's Java client and tools, which Maven fetches on first use."""

import os
import subprocess
import zlib
from functools import cache
from pathlib import Path

from tests.support.programs import require

HERE = Path(__file__).parent
VERSION = "4.1.1"
NEWEST = "4.4.0"
"""The first release whose ACLs have address ranges."""


@cache
def jars(version=VERSION):
    pom = HERE / "pom.xml"
    cache_home = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"))
    directory = cache_home / "bookkeeper-interop" / f"kafka-tools-{version}-{zlib.crc32(pom.read_bytes()):08x}"
    if not (directory / ".complete").exists():
        fetch = ["-q", "-B", "-f", pom, "dependency:copy-dependencies", f"-DoutputDirectory={directory}"]
        fetch += ["-Pmirror-maker"] * (version == VERSION)  # the other releases serve only as brokers
        subprocess.run([require("mvn"), *fetch, f"-Dkafka.version={version}"], check=True)
        (directory / ".complete").touch()
    return directory


def command(tool, *arguments, version=VERSION):
    """`tool` is a class of `org.apache.kafka.tools`, a full class name, or a source file in this directory."""
    package = "" if tool.startswith(("kafka.", "org.")) else "org.apache.kafka.tools."
    main = HERE / tool if tool.endswith(".java") else package + tool
    jvm = "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"
    return [str(each) for each in (require("java"), *jvm, "-cp", jars(version) / "*", main, *arguments)]
