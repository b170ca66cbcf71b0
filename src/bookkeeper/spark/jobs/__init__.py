"""Spark jobs that export, offload, verify and repair data. `bookkeeper.spark` has their public functions."""
