"""Output of commands: tables, JSON, progress, prompts, errors and exit codes.

Every command imports this module, so it defers expensive imports.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import re
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import typer
from rich.console import Console
from rich.text import Text

from ..errors import BookKeeperError, ConfigurationError
from ..errors import text_of as text_of
from ..units import human_bytes as human_bytes

if TYPE_CHECKING:
    from rich.progress import Progress, ProgressColumn

    from ..administration.progress import Progress as Report
    from ..runtime import Runtime

T = TypeVar("T")

EXIT_ERROR = 1
EXIT_USAGE = 2
EXIT_INTERRUPTED = 130

_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]")


def printable(text: str) -> str:
    """Escape undecodable bytes, and control characters other than newline and tab."""
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)


class _LiteralConsole(Console):
    """Prints strings as text: names and values from users are neither markup nor terminal commands."""

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(printable(text), **options)


console = _LiteralConsole(highlight=False, emoji=False, markup=False)
notes = _LiteralConsole(stderr=True, highlight=False, emoji=False, markup=False)
"""The console for progress and notices. It uses stderr, because stdout carries results."""


def fail(message: str, code: int = EXIT_ERROR) -> NoReturn:
    """End the command with one line on stderr."""
    print_error(message)
    raise typer.Exit(code)


@contextlib.contextmanager
def failing_on(kind: type[Exception], code: int = EXIT_USAGE) -> Iterator[None]:
    """End the command with the message of an error of this kind, by default as invalid usage."""
    try:
        yield
    except kind as error:
        fail(str(error), code)


def print_error(message: str) -> None:
    """Print an error to stderr without ending the command."""
    notes.print(Text.assemble(("error:", "bold red"), " ", printable(message)), soft_wrap=True)


def print_notice(message: str) -> None:
    """Print a notice to stderr."""
    notes.print(message, soft_wrap=True)


def _ask(question: str) -> bool:
    """Ask yes or no; the end of input is a no."""
    while True:
        try:
            answer = input(f"{question} (Y or N) ").strip().lower()
        except EOFError:
            return False
        if answer in ("y", "yes"):
            return True
        if answer in ("n", "no"):
            return False
        print(f"Invalid input: {answer}")


def confirm(question: str, force: bool = False) -> None:
    """End the command unless the user agrees or has passed --force."""
    if not force and not _ask(question):
        fail("nothing was changed")


def confirm_on_terminal(question: str, force: bool) -> None:
    """Like `confirm`, but ask only on a terminal, for commands whose scripts expect no prompt."""
    confirm(question, force or sys.stdin is None or not sys.stdin.isatty())


def execute(main: Callable[[Runtime], Awaitable[T]]) -> T:
    """Run a command's coroutine; turn this package's errors into one line, Ctrl-C into exit code 130."""
    from ..processes.heartbeat import heartbeats
    from ..runtime.real import run

    async def watched(runtime: Runtime) -> T:
        with heartbeats():
            return await main(runtime)

    if logging.lastResort is not None:  # prints the warnings of commands that do not set up logging
        logging.lastResort.setFormatter(LiteralFormatter())
    try:
        with cli_errors():
            result: T = run(watched)
            return result
    except (KeyboardInterrupt, asyncio.CancelledError):
        raise typer.Exit(EXIT_INTERRUPTED) from None


def counted(number: int, one: str, many: str = "") -> str:
    """Format a count with its noun: `1 entry`, `2 entries`."""
    return f"{number:,} {one if number == 1 else many or one + 's'}"


def entries_text(number: int) -> str:
    return counted(number, "entry", "entries")


def print_line(text: str) -> None:
    """Print text to stdout without wrapping it."""
    console.print(text, soft_wrap=True)


def print_ready(text: str) -> None:
    """Print a server's readiness line, and notify the service manager."""
    from ..processes.notification import notify_ready

    print_line(text)
    notify_ready()


def print_json(value: Any) -> None:
    """Print a JSON document to stdout."""
    sys.stdout.write(json.dumps(value, indent=2, default=str) + "\n")


def print_result(as_json: bool, document: Any, text: str) -> None:
    """Print a command's result to stdout: `document` with --json, and otherwise `text`."""
    if as_json:
        print_json(document)
    else:
        print_line(text)


def print_table(title: str | None, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table, as plain unwrapped columns unless stdout is a terminal.

    Numbers are right-aligned and get thousands separators, so pass ids as strings.
    """
    cells = [list(row) for row in rows]
    numeric = [
        bool(cells) and all(isinstance(row[index], int | float) for row in cells) for index in range(len(columns))
    ]
    texts = [[f"{cell:,}" if isinstance(cell, int) else one_line(str(cell)) for cell in row] for row in cells]
    if not console.is_terminal:
        _print_plain(title, columns, texts, numeric)
        return
    from rich.table import Table

    table = Table(title=title, title_justify="left", header_style="bold")
    for column, right in zip(columns, numeric, strict=True):
        table.add_column(column, justify="right" if right else "left", overflow="fold")
    for row in texts:
        table.add_row(*map(Text, row))
    console.print(table)


def one_line(text: str) -> str:
    """Escape all control characters, including newlines, so that user-supplied text prints on a single line."""
    return printable(text).replace("\n", r"\n").replace("\t", r"\t")


def _print_plain(
    title: str | None, columns: Sequence[str], texts: Sequence[Sequence[str]], numeric: Sequence[bool]
) -> None:
    lines = [list(columns), *texts]
    widths = [max(len(line[index]) for line in lines) for index in range(len(columns))]
    if title is not None:
        sys.stdout.write(one_line(title) + "\n")
    for line in lines:
        row = (
            text.rjust(width) if right else text.ljust(width)
            for text, width, right in zip(line, widths, numeric, strict=True)
        )
        sys.stdout.write("  ".join(row).rstrip() + "\n")


def progress_bar(*columns: ProgressColumn) -> Progress:
    """Create a progress bar on stderr, which is shown only on a terminal. `columns` follow the percentage."""
    from rich.progress import BarColumn, Progress, ProgressColumn, Task, TaskProgressColumn, TimeRemainingColumn

    class Description(ProgressColumn):
        def render(self, task: Task) -> Text:
            return Text(one_line(task.description), no_wrap=True)

    return Progress(
        Description(),
        BarColumn(),
        TaskProgressColumn(),
        *columns,
        TimeRemainingColumn(),
        console=notes,
        transient=True,
        disable=not notes.is_terminal,
    )


@contextlib.contextmanager
def showing_progress() -> Iterator[Callable[[Report], None]]:
    """Yield a `progress` callback for `Admin`, which draws a bar on a terminal and always prints warnings."""
    with progress_bar() as bar:
        task = bar.add_task("starting", total=None)

        def show(report: Report) -> None:
            bar.update(task, description=report.stage, completed=report.done, total=report.total)
            if report.warning:
                print_notice(report.warning)

        yield show


@contextlib.contextmanager
def activity(description: str) -> Iterator[Callable[[str], None]]:
    """Show a spinner and the elapsed time on a terminal. Yields a function that replaces the description."""
    if not notes.is_terminal:
        yield lambda _: None
        return
    from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    columns = SpinnerColumn(), TextColumn("{task.description}", markup=False), TimeElapsedColumn()
    with Progress(*columns, console=notes, transient=True, redirect_stdout=False) as progress:
        task = progress.add_task(one_line(description), total=None)
        yield lambda text: progress.update(task, description=one_line(text))


class LiteralFormatter(logging.Formatter):
    """Escapes control characters and indents continuation lines, so that user input cannot forge a record."""

    def format(self, record: logging.LogRecord) -> str:
        return printable(super().format(record)).replace("\n", "\n    ")


@contextlib.contextmanager
def cli_errors() -> Iterator[None]:
    """Report this package's errors in one line, and exit."""
    try:
        yield
    except ConfigurationError as error:
        fail(text_of(error), EXIT_USAGE)
    except (BookKeeperError, OSError) as error:
        fail(text_of(error))
