"""Client connections, and the requests that they carry."""
