"""Endpoints under `/api/v1` (spec autorecovery-admin §9.2)."""
