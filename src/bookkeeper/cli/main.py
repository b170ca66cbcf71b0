"""Entry point of the `bookkeeper` command. It defers its imports, so that Ctrl-C is handled during them too."""

from __future__ import annotations

import gc
import os

EXIT_INTERRUPTED = 130

STARTUP_GC_THRESHOLD = 200_000
"""Defers garbage collection during imports, which create no garbage. `runtime.real.run` resets it."""


def main() -> None:
    """Run the command line. Ctrl-C ends it with exit code 130, and without a traceback."""
    gc.set_threshold(STARTUP_GC_THRESHOLD)
    # Pydantic would search all installed packages for plugins, and show them the settings with their secrets.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "__all__")
    try:
        from .app import app

        app(prog_name="bookkeeper")
    except KeyboardInterrupt:
        os._exit(EXIT_INTERRUPTED)  # half-imported modules are not asked to clean up
