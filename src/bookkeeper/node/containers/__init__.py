"""Creates a cluster among containers, and passes its join file between them."""
