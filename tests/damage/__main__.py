"""Runs the damage sweep. Exits with 1 if a case fails."""

import argparse
import asyncio
import logging
import re
import sys
from collections import Counter
from pathlib import Path

from tests.support.waiting import LONG_SECONDS

from .cases import cases_of
from .check import check
from .images import ENGINES, build_images, scratch_directory

FAILED = "FAILED"


async def sweep(root, options):
    outcomes = Counter()
    for engine in options.engine or ENGINES:
        for image in (await build_images(root / engine, engine)).values():
            for case in cases_of(image, options.seed):
                if not re.search(options.only, str(case)):
                    continue
                try:
                    outcome = detail = await check(case, options.patience)
                except Exception as error:
                    outcome, detail = FAILED, f"{FAILED}: {type(error).__name__}: {error}"
                outcomes[outcome] += 1
                if outcome == case.window:
                    print(f"{case}: known limit: {detail}", flush=True)
                elif outcome == FAILED or options.verbose:
                    print(f"{case}: {detail}", flush=True)
    return outcomes


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.damage", description=__doc__)
    parser.add_argument("--engine", action="append", choices=ENGINES)
    parser.add_argument("--only", default="", metavar="REGEX", help="run the cases whose description matches")
    parser.add_argument("--seed", type=int, help="damage random offsets instead of the start, middle and end")
    parser.add_argument("--patience", type=float, default=LONG_SECONDS, help="seconds to wait for a repair")
    parser.add_argument("-v", "--verbose", action="count", default=0, help="print each case; twice: the log too")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO if options.verbose > 1 else logging.CRITICAL + 1)
    with scratch_directory() as root:
        outcomes = asyncio.run(sweep(Path(root), options))
    if not outcomes:
        parser.error(f"no case matches {options.only!r}")
    for outcome, count in outcomes.most_common():
        print(f"{count:5} {outcome}")
    return int(FAILED in outcomes)


if __name__ == "__main__":
    sys.exit(main())
