from ...topics.catalog import *  # noqa: F403
