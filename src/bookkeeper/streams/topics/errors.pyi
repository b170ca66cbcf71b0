from ...topics.errors import *  # noqa: F403
