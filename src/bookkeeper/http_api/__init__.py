"""The HTTP API of bookies and of autorecovery, and their metrics (spec autorecovery-admin §9, §10)."""
