"""The `doctor` command, and its checks of streams and topics."""
