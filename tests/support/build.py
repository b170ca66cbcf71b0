"""Select the uncompiled build for tests that patch internals, which compiled callers would not notice."""

import importlib
import os

VARIABLE = "BOOKKEEPER_COMPILED"


def import_uncompiled():
    """Run this process from source unless the variable is set. Programs that it starts still run compiled."""
    if VARIABLE not in os.environ:
        os.environ[VARIABLE] = "0"
        try:
            importlib.import_module("bookkeeper")
        finally:
            del os.environ[VARIABLE]
