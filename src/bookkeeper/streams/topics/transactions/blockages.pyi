from ....topics.transactions.blockages import *  # noqa: F403
