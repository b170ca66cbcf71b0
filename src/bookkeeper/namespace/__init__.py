"""`Namespace`, which joins streams, topics and restores into the public API, and the tools that build on it."""
