"""Pages whose examples are run: their blocks, and one shell for all of them."""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

from bookkeeper.runtime.ports import free_port

ROOT = Path(__file__).parents[2]

AT_THE_END = "code=$?; set +e; kill $(jobs -p) 2>/dev/null; wait; exit $code"

BLOCK = re.compile(r"(?ms)^```(sh|python)\n(.*?)^```$")


def _commands_of_this_python(commands: Path) -> Path:
    commands.mkdir(exist_ok=True)
    for name, program in (("bookkeeper", "-m bookkeeper"), ("python3", "")):
        path = commands / name
        path.write_text(f'#!/bin/sh\nexec {sys.executable} {program} "$@"\n')
        path.chmod(0o755)
    return commands


def run(script: str, directory: Path, commands: Path | None = None) -> str:
    """Run a script in one shell, as in a terminal: jobs in the background are %1, %2. Every command must succeed.

    `commands` is the `bin` directory of another installation to use.
    """
    if not (directory / "examples").exists():
        (directory / "examples").symlink_to(ROOT / "examples")
    commands = commands or _commands_of_this_python(directory / "bin")
    environ = {**os.environ, "PATH": f"{commands}:{os.environ['PATH']}"}
    environ.pop("BOOKKEEPER_URI", None)
    with subprocess.Popen(
        ["bash", "-c", f"set -em -o pipefail\ntrap {AT_THE_END!r} EXIT\n{script}"],
        cwd=directory,
        env=environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as shell:
        try:
            output = shell.communicate()[0]  # the test's own timeout bounds this
        finally:
            shell.terminate()  # unlike a kill, this lets the trap stop the background jobs
    assert shell.returncode == 0, output
    assert "Traceback" not in output, output
    return output


def example(name: str) -> dict[str, Any]:
    """Load a program of `examples/` without running its `main`, and return its names."""
    return runpy.run_path(str(ROOT / "examples" / name))


def save(name: str, text: str) -> str:
    return f"cat > {name} <<'END_OF_FILE'\n{text}END_OF_FILE\n"


def run_page(text: str, directory: Path, commands: Path | None = None) -> str:
    """Run a page's blocks in order. A Python block is saved under the last file name that precedes it."""
    text = text.replace("9092", str(free_port())).replace("/tmp/", f"{directory}/")
    script = []
    for block in BLOCK.finditer(text):
        language, code = block.groups()
        if language == "python":
            code = save(re.findall(r"`(\w+\.py)`", text[: block.start()])[-1], code)
        script.append(code)
    return run("".join(script), directory, commands)


def check_quick_start(directory: Path, commands: Path | None = None) -> None:
    """Run the README, and then the tutorial without the sections that need Spark."""
    printed = run_page((ROOT / "README.md").read_text(), directory, commands)
    assert "[b'signed up']\n" in printed, printed
    assert "\nsigned up\nhello\nworld\n" in printed, printed
    check_tutorial(directory, commands, with_spark=False)


def check_tutorial(directory: Path, commands: Path | None = None, *, with_spark: bool) -> str:
    """Run the tutorial, check the steps that need no Spark, and return what it printed."""
    text = (ROOT / "docs" / "tutorial.md").read_text()
    if not with_spark:
        text = re.sub(r"(?ms)^## Write the table\n.*?(?=^## Clean up)", "", text)
        assert not [code for _, code in BLOCK.findall(text) if "spark" in code]
    printed = run_page(text, directory, commands)
    assert "0 order-1 placed\n1 order-2 placed\n2 order-1 paid\n" in printed, printed
    assert 'order-1\t{"id": "order-1", "status": "paid", "total": 12.5}\n' in printed, printed
    assert not (directory / "tutorial").exists()
    return printed
