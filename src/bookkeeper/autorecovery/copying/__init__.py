"""Copies entries from the bookies that have them to those that need them."""
