from ...namespace.tools.search import *  # noqa: F403
