"""Sites that are lost, and their successors, which start from the bucket (spec sites §7)."""
