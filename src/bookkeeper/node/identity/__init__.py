"""A node's proof that it is the machine which its join file names (spec cluster §9)."""
