"""Checks of the safety rules. A broken rule raises `history.Violation`.

Each checker keeps its own record of what happened, from results, network traffic and metadata changes, and does not
trust the code under test.
"""
