"""Logging of the services, as text or as JSON Lines on stderr."""

from __future__ import annotations

import faulthandler
import json
import logging
import sys
from datetime import UTC, datetime
from enum import StrEnum
from typing import Annotated

import typer

from ..processes.hangs import HANG_SIGNAL
from ..processes.output import queue_output
from .output import LiteralFormatter


class LogLevel(StrEnum):
    DEBUG = "DEBUG"
    INFO = "INFO"
    WARNING = "WARNING"
    ERROR = "ERROR"


class LogFormat(StrEnum):
    TEXT = "text"
    JSON = "json"


LogLevelOption = Annotated[LogLevel, typer.Option("--log-level", help="Minimum level logged to stderr.")]
VerboseOption = Annotated[bool, typer.Option("--verbose", "-v", help="The same as --log-level DEBUG.")]
LogFormatOption = Annotated[
    LogFormat,
    typer.Option("--log-format", envvar="BOOKKEEPER_LOG_FORMAT", help="Log text, or one JSON object per line."),
]


class TextFormatter(LiteralFormatter):
    """Formats log records as text."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        time = self.formatTime(record, f"%Y-%m-%dT%H:%M:%S.{int(record.msecs):03d}%z")
        return f"{time} {record.levelname:7} {record.name}: {record.message}"


class JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "pid": record.process,
            "message": record.getMessage(),
        }
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields)


def prepare_server_output() -> None:
    """Keep output from blocking this process, and print its stacks if it is ended because it hangs."""
    if sys.stderr is not None and sys.stderr is sys.__stderr__:
        faulthandler.register(HANG_SIGNAL, chain=True)  # the signal's default action then ends the process
    queue_output()


def log_warnings() -> None:
    """Log a server's warnings to stderr, with their time and source."""
    prepare_server_output()
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(LiteralFormatter("%(asctime)s %(levelname)-7s %(name)s: %(message)s"))
    logging.basicConfig(level=logging.WARNING, handlers=[handler])


def log_to_stderr(level: LogLevel, style: LogFormat) -> None:
    prepare_server_output()
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if style is LogFormat.JSON else TextFormatter())
    logging.basicConfig(level=level.value, handlers=[handler])
    if level in (LogLevel.DEBUG, LogLevel.INFO):  # below WARNING, kazoo logs its requests with their credentials
        logging.getLogger("kazoo").setLevel(logging.WARNING)
