"""Compare the broker with Apache Kafka on seeded sequences of requests."""

import argparse
import asyncio
import gc
import logging
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack, nullcontext
from pathlib import Path

from bookkeeper.testing import EmbeddedCluster

from ..java import NEWEST
from ..java.server import kafka_server
from . import transactions
from .acls import acl_comparison
from .compare import KAFKA_SETTINGS, OUR_SETTINGS, Comparison
from .merging import opened_namespace


async def compare(comparisons, seeds, shrink, uri):
    """Concurrent sequences share the servers' syncs and wake-ups."""

    async def work(comparison):
        await comparison.prepare()
        for seed in seeds:
            if report := await comparison.check(seed, shrink):
                print(report, flush=True)
            comparison.counts["differ" if report else "agree"] += 1
            if not (total := sum((each.counts for each in comparisons), Counter()))["agree"] % 100:
                print(dict(total), flush=True)

    async with opened_namespace(uri) if uri else nullcontext() as namespace:
        for comparison in comparisons if uri else ():
            await comparison.merge_in(namespace)
        await asyncio.gather(*map(work, comparisons))
    print(dict(counts := sum((each.counts for each in comparisons), Counter())))
    return counts["differ"] > 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1000)
    parser.add_argument("--kafka", default=NEWEST, help="a release, or HOST:PORT of a server with KAFKA_SETTINGS")
    parser.add_argument(
        "--broker", help="HOST:PORT of a broker with OUR_SETTINGS; by default one is started, which also merges"
    )
    parser.add_argument("--patience", type=float, default=60, help="seconds for one step")
    parser.add_argument("--concurrent", type=int, default=8, help="sequences that run at once")
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument(
        "--acls", choices=["deny", "allow"], help="start both servers with ACLs, and this default for other resources"
    )
    parser.add_argument("--transactions", action="store_true", help="run the sequences of transactional requests")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    with ExitStack() as stack:
        directory, uri = Path(stack.enter_context(tempfile.TemporaryDirectory())), None
        if options.acls:
            servers = acl_comparison(directory, options.kafka, options.patience, options.acls == "allow")
            comparisons = [stack.enter_context(servers)]
        else:
            if ":" not in (kafka := options.kafka):
                kafka = stack.enter_context(kafka_server(directory, KAFKA_SETTINGS | transactions.SINGLE_KAFKA, kafka))
            if not (ours := options.broker):
                cluster = EmbeddedCluster(1, brokers=1, broker_settings=OUR_SETTINGS)
                ours, uri = stack.enter_context(cluster).bootstrap_servers, cluster.uri
            if options.transactions:
                comparisons, uri = [transactions.Comparison(ours, kafka) for _ in range(options.concurrent)], None
            else:
                comparisons = [Comparison(ours, kafka, options.patience) for _ in range(options.concurrent)]
        gc.freeze()
        seeds = iter(range(options.first, options.first + options.seeds))
        sys.exit(asyncio.run(compare(comparisons, seeds, not options.no_shrink, uri)))
