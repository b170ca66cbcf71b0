"""Run a chaos campaign. Exit code 0: nothing lost; 1: data lost or wrong; 2: any other failure."""

import argparse
import logging
import math
import os
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

import uvloop

from . import campaign, disks, reverts
from .history import Violation


def step(text):
    for name in text.split("+"):
        if name not in campaign.SCENARIOS:
            raise argparse.ArgumentTypeError(f"unknown scenario {name}; choose from {', '.join(campaign.SCENARIOS)}")
        if name in campaign.UNAVAILABLE:
            raise argparse.ArgumentTypeError(f"{name} needs root and loop devices")
    return [campaign.SCENARIOS[name] for name in text.split("+")]


def main():
    disks.enter_mount_namespace()
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    parser.add_argument("steps", nargs="*", type=step, help="run only these scenarios; A+B runs two concurrently")
    parser.add_argument("--minutes", type=float, default=10, help="start no further step after this time")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--revert", choices=reverts.REVERTS, help="disable a safeguard; the campaign must then fail")
    parser.add_argument("--store", choices=campaign.STORES, default="zookeeper")
    parser.add_argument("--transient", action="store_true", help="only faults that end by themselves, and no operator")
    options = parser.parse_args()
    if not options.transient and any(set(each) & set(campaign.OUTAGES) for each in options.steps):
        parser.error("this scenario needs --transient")
    if options.store == "etcd" and not (shutil.which("etcd") and shutil.which("etcdctl")):
        parser.error("--store etcd needs etcd and etcdctl on PATH")
    if options.store != "etcd" and any(set(each) & set(campaign.ETCD_ONLY) for each in options.steps):
        parser.error("this scenario needs --store etcd")

    for name in list(os.environ):  # no setting of the caller may point a command at another cluster
        if name.startswith(("BK_", "ETCD_", "ETCDCTL_")) or name in (
            "BOOKIE_CONF",
            "BOOKKEEPER_URI",
            "BOOKKEEPER_NAMESPACE",
        ):
            del os.environ[name]
    os.environ[reverts.VARIABLE] = options.revert or ""
    reverts.apply()
    root = Path(tempfile.mkdtemp(prefix="bookkeeper-chaos-"))
    logging.basicConfig(filename=root / "campaign.log", format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    print(f"seed {options.seed}, logs in {root} (kept on failure)", flush=True)
    if campaign.UNAVAILABLE:
        print(f"skipped without root and loop devices: {', '.join(campaign.UNAVAILABLE)}")
    steps = options.steps or campaign.schedule(options.seed, options.store, options.transient)
    seconds = math.inf if options.steps else options.minutes * 60
    try:
        print(uvloop.run(campaign.run(root, options.seed, steps, seconds, options.store, options.transient)))
    except Violation as violation:
        print(f"DATA LOSS: {violation}")
        return 1
    except Exception:
        traceback.print_exc()
        return 2
    shutil.rmtree(root)
    return 0


if __name__ == "__main__":
    sys.exit(main())
