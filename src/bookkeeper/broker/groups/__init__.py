"""Coordination of consumer groups."""
