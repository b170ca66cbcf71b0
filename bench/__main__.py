"""Run a benchmark, and print its figures as Markdown.

A case consists of parts, which --list names. The sides of a comparison alternate in pairs, and each pair is saved at
once. A part that fails is reported, and the others still run.
"""

from __future__ import annotations

import argparse
import importlib
import logging
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from . import report
from .cases import CASES, OPTIONS
from .results import Results
from .run import Run, environment
from .servers import ROOT


def new_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    names = parser.add_subparsers(dest="case", required=True, metavar="NAME")
    for name, case in CASES.items():
        command = names.add_parser(name, help=case.summary, description=case.summary)
        for option, default in case.defaults.items():
            kind, text = OPTIONS[option]
            several = "+" if isinstance(default, list) else None
            command.add_argument(f"--{option}", type=kind, nargs=several, default=default, help=f"{text} ({default})")
        command.add_argument("--list", action="store_true", help="print the names of the parts")
        command.add_argument("--only", nargs="+", default=[""], metavar="TEXT", help="only parts whose name has TEXT")
        command.add_argument("--resume", action="store_true", help="keep the saved pairs, and measure the missing ones")
        command.add_argument("--directory", type=Path, default=ROOT / "build/bench", help="for data and results")
        for output in ("json", "table", "svg"):
            command.add_argument(f"--{output}", type=Path, metavar="FILE", help=f"where to write the {output} report")
    return parser


def open_results(options: argparse.Namespace) -> Results:
    """Continue the saved results, or set them aside as the previous run's."""
    if options.json.exists() and options.resume:
        return Results.load(options.json)
    if options.json.exists():
        options.json.replace(options.json.with_suffix(".previous.json"))
    return Results()


def main(argv: Sequence[str]) -> int:
    parser = new_parser()
    options = parser.parse_args(argv)
    module = importlib.import_module(f"bench.{CASES[options.case].module}")
    for text in options.only:
        if not any(text in name for name in module.PARTS):
            parser.error(f"--only {text!r} matches none of: {'; '.join(module.PARTS)}")
    parts = {name: part for name, part in module.PARTS.items() if any(text in name for text in options.only)}
    if options.list:
        print(*parts, sep="\n")
        return 0
    options.directory = options.directory.absolute()
    options.directory.mkdir(parents=True, exist_ok=True)
    for output, suffix in (("json", "json"), ("table", "md"), ("svg", "svg")):
        setattr(options, output, getattr(options, output) or options.directory / f"{options.case}.{suffix}")
    results = open_results(options)
    results.runs.append(f"`python -m bench {' '.join(argv)}`: {environment(getattr(options, 'baseline', None))}")
    if (scale := getattr(options, "scale", 1)) != 1:
        results.notes.append(f"**With `--scale {scale:g}`, rows may have other sizes than their names say.**")
    try:
        Run(options, results, lambda: report.save(results, module, options)).perform(parts)
    except KeyboardInterrupt:
        print("interrupted; --resume continues the run", file=sys.stderr)
        return 130
    finally:
        print(report.save(results, module, options))
    return int(bool(results.failures))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    logging.disable(logging.WARNING)
    sys.exit(main(sys.argv[1:]))
