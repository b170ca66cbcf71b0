"""Recovery points in the bucket, and the start of a new site from one (spec sites)."""
