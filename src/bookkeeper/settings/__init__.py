"""Loads a process's settings from its file and environment, and checks them without contacting the cluster."""
