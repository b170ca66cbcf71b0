from ...topics.topic import *  # noqa: F403
