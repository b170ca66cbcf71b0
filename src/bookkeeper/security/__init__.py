"""TLS, SASL and secrets, shared by the wire protocol, the metadata drivers and the HTTP server.

This package reads real files and uses the system's randomness, so it is not simulated. `cryptography` and `gssapi`
load slowly; they are imported only when a setting needs them.
"""
