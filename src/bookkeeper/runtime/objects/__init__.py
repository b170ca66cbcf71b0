"""The implementations of `object_store`, for S3 and for a directory."""
