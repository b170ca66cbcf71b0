import argparse
import asyncio
import shutil
import tempfile
from pathlib import Path

from . import __doc__ as description
from .campaign import Campaign
from .faults import FAULTS

parser = argparse.ArgumentParser(description=description)
parser.add_argument("--minutes", type=float, default=10)
parser.add_argument("--seed", type=int, default=1)
parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
arguments = parser.parse_args()
root = Path(tempfile.mkdtemp(prefix="deliveries-"))
print(f"the logs are in {root}, which is kept after a failure", flush=True)
print(dict(asyncio.run(Campaign(root, arguments.seed).run(arguments.minutes, arguments.faults))))
shutil.rmtree(root)
