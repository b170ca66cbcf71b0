"""Cluster administration: `Admin`, the operations behind the commands, the HTTP routes and the console."""
