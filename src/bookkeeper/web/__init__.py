"""HTTP/1.1 over the runtime's network."""
