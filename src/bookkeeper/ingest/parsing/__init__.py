"""Turns CSV, JSON and Parquet files into typed Arrow batches, without a Spark session."""
