"""The `localbookie` command, and the services that it can run beside the bookies."""
