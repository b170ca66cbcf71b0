from ...topics.acls import *  # noqa: F403
