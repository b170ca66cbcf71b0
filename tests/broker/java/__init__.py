"""Apache Kafka's Java client and tools, and Apache Flink, which Maven fetches on first use."""

import fcntl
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

JVM = "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"


@cache
def jars(version=VERSION):
    profiles = ["-Pmirror-maker"] * (version == VERSION)  # the other releases serve only as brokers
    return _dependencies(f"kafka-tools-{version}", HERE / "pom.xml", *profiles, f"-Dkafka.version={version}")


def _dependencies(name, pom, *options):
    cache_home = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"))
    directory = cache_home / "bookkeeper-interop" / f"{name}-{zlib.crc32(pom.read_bytes()):08x}"
    if not (directory / ".complete").exists():
        directory.parent.mkdir(parents=True, exist_ok=True)
        with (directory.parent / "kafka-tools.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # parallel test workers would write the same files
            if not (directory / ".complete").exists():
                _fetch(pom, options, directory)
    return directory


def _fetch(pom, options, directory):
    words = ["-q", "-B", "-U", "-f", pom, "dependency:copy-dependencies", f"-DoutputDirectory={directory}"]
    for attempts_left in reversed(range(3)):
        done = subprocess.run([require("mvn"), *words, *options], check=not attempts_left)
        if done.returncode == 0:
            (directory / ".complete").touch()
            return


def command(tool, *arguments, version=VERSION):
    """`tool` is a class of `org.apache.kafka.tools`, a full class name, or a source file in this directory."""
    package = "" if tool.startswith(("kafka.", "org.")) else "org.apache.kafka.tools."
    main = HERE / tool if tool.endswith(".java") else package + tool
    return [str(each) for each in (require("java"), "-Xmx256m", *JVM, "-cp", jars(version) / "*", main, *arguments)]


def flink_command(directory, job, *arguments):
    """Compile a job into `directory`, because Flink's tasks cannot load the classes of a launched source file."""
    libraries = _dependencies("flink", HERE / "flink.xml") / "*"
    subprocess.run(
        [require("javac"), "-proc:none", "-cp", libraries, "-d", directory, HERE / f"{job}.java"], check=True
    )
    options = "-Xmx512m", *JVM, f"-Djava.io.tmpdir={directory}", "-cp", f"{libraries}{os.pathsep}{directory}"
    return [str(each) for each in (require("java"), *options, job, *arguments)]
