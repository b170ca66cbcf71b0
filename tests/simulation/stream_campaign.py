"""An alias of `python -m tests.simulator` for streams, in which `--scenario` selects the workload."""

import sys

from tests.simulator.__main__ import main

RENAMED = {"--scenario": "--workload", "--processes": "--jobs"}

if __name__ == "__main__":
    sys.exit(main(["--workload", "streams", "--seeds", "1000", *(RENAMED.get(word, word) for word in sys.argv[1:])]))
