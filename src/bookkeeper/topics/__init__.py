"""Kafka's topics, groups, transactions, ACLs and users, as they are stored in a namespace (spec broker §2, §5).

Nothing here needs a running broker or the `broker` extra, so tools and Spark use it directly. Applications import
`bookkeeper.streams.topics`, which has the public names.
"""
