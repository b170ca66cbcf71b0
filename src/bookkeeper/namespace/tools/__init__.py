"""The operations and text formats that only the commands and the console need."""
