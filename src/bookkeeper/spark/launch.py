"""Checks Spark's requirements and starts a Spark session for a command."""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from ..version import install_hint
from .errors import MissingRequirementError

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

PACKAGES = ("pyspark", "pyarrow", "numpy")
JAVA_VERSION = 17

_LOGGING = """\
rootLogger.level = error
rootLogger.appenderRef.stderr.ref = stderr
appender.stderr.type = Console
appender.stderr.name = stderr
appender.stderr.target = SYSTEM_ERR
appender.stderr.layout.type = PatternLayout
appender.stderr.layout.pattern = %d{HH:mm:ss} %p %c{1}: %m%n
logger.tasks.name = org.apache.spark.scheduler.TaskSetManager
logger.tasks.level = off
logger.executor.name = org.apache.spark.executor.Executor
logger.executor.level = off
"""
"""A Log4j configuration that prints only errors. The command itself reports failed tasks."""


def require_packages(*more: str, for_tables: bool = False) -> None:
    """Raise `MissingRequirementError` if a package that Spark support needs is missing, or Spark is too old."""
    missing = [name for name in (*PACKAGES, *more) if importlib.util.find_spec(name) is None]
    if missing:
        raise MissingRequirementError(
            f"Spark support needs the Python package{'s' if len(missing) > 1 else ''} {', '.join(missing)}:"
            f" {install_hint('spark')}"
        )
    try:
        importlib.import_module("pyarrow")
    except ImportError as error:  # its newer releases need NumPy 2, but do not tell pip
        raise MissingRequirementError(
            f"PyArrow cannot be loaded: {error}. Run `pip install 'numpy>=2' 'pandas>=2.2.2,<3'`, or to keep NumPy 1, "
            "`pip install 'pyarrow==18.*'`"
        ) from None
    from pyspark import __version__ as found

    version = tuple(map(int, re.findall(r"\d+", found)[:2]))
    if version < (3, 5):
        raise MissingRequirementError(
            f"Spark support needs Spark 3.5 or newer, and this is {found}; use Spark's Kafka connector with the broker"
        )
    if version < (4, 0) and not for_tables:
        raise MissingRequirementError(
            f"only the table job runs on Spark {found}; use Spark's Kafka connector with the broker for topics, or "
            "run this on Spark 4.0 or newer"
        )


def require_java() -> str:
    """Return the path of the Java that Spark will use. Raises `MissingRequirementError` if it is missing or too old."""
    home = os.environ.get("JAVA_HOME")
    java = str(Path(home, "bin", "java")) if home else shutil.which("java")
    advice = f"install a JDK {JAVA_VERSION} or newer (for example openjdk-17-jre-headless), or set JAVA_HOME"
    if java is None or not os.access(java, os.X_OK):
        where = f"JAVA_HOME={home} has no java" if home else "there is no java command"
        raise MissingRequirementError(f"Spark needs Java, and {where}: {advice}")
    answer = subprocess.run([java, "-version"], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    version = re.search(r'version "(\d+)', answer.stderr + answer.stdout)
    if version is None or int(version[1]) < JAVA_VERSION:
        raise MissingRequirementError(
            f"Spark needs Java {JAVA_VERSION} or newer, but {java} is older or does not run: {advice}"
        )
    return java


@contextmanager
def spark_session(
    name: str, master: str | None = None, settings: Mapping[str, str] | None = None, *, verbose: bool = False
) -> Iterator[SparkSession]:
    """Start a Spark session, and stop it on exit. `master` defaults to the variable MASTER, then to `local[*]`.

    An active session is reused and left running. Unless `verbose`, the JVM's stderr goes to a temporary file.

    Raises `MissingRequirementError`, and `JobError` if Spark does not start or the arguments need a second session.
    """
    require_packages(for_tables=True)
    require_java()
    from py4j.protocol import Py4JError
    from pyspark.errors import PySparkException
    from pyspark.sql import SparkSession

    from .errors import JobError

    if (running := SparkSession.getActiveSession()) is not None:
        where = running.sparkContext.master
        if settings or (master or where) != where:
            raise JobError(
                f"this process has a Spark session on {where} already: stop it to use another master or other settings"
            )
        yield running
        return
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    with tempfile.TemporaryDirectory(prefix="bookkeeper-spark-") as directory:
        logging = Path(directory, "log4j2.properties")
        logging.write_text(_LOGGING)
        master = master or os.environ.get("MASTER")
        builder = SparkSession.builder.appName(name).master(master or "local[*]")
        for key, value in {**_defaults(master, logging), **(settings or {})}.items():
            builder = builder.config(key, value)
        log = Path(directory, "spark.log")
        try:
            with nullcontext() if verbose else _stderr_to(log):
                spark = builder.getOrCreate()
        except (PySparkException, Py4JError) as error:
            raise JobError(f"Spark did not start: {_reason(error, log)}") from error
        try:
            yield spark
        finally:
            spark.stop()
            _forget(settings or {})


def _forget(settings: Mapping[str, str]) -> None:
    """A JVM keeps the settings of the session that started it, and would apply them to this process's next one."""
    from py4j.protocol import Py4JError
    from pyspark import SparkContext

    if (jvm := SparkContext._jvm) is not None:
        with suppress(Py4JError, OSError):  # the JVM has ended
            for key in settings:
                jvm.System.clearProperty(key)


def _defaults(master: str | None, logging: Path) -> dict[str, str]:
    defaults = {
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
        "spark.driver.extraJavaOptions": f"-Dlog4j2.configurationFile={logging.as_uri()}",
        "spark.sql.redaction.options.regex": "(?i)url|zkauth",
        "spark.sql.shuffle.partitions": "8",
    }
    if master is None or master.startswith(("local", "spark://127.0.0.1:")):
        defaults["spark.driver.host"] = "127.0.0.1"
        defaults["spark.driver.bindAddress"] = "127.0.0.1"
    return defaults


@contextmanager
def _stderr_to(path: Path) -> Iterator[None]:
    """Redirect stderr to a file. Child processes started meanwhile keep writing there afterwards."""
    sys.stderr.flush()
    kept = os.dup(2)
    target = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        os.dup2(target, 2)
        yield
    finally:
        sys.stderr.flush()
        os.dup2(kept, 2)
        os.close(kept)
        os.close(target)


def _reason(error: Exception, log: Path) -> str:
    """Return why Spark did not start: the first exception in the JVM's log, or else the error's first line."""
    lines = log.read_text(errors="replace").splitlines() if log.exists() else []
    causes = [line for line in lines if "Exception" in line or "Error" in line]
    return (causes or str(error).splitlines() or [type(error).__name__])[0].strip()
