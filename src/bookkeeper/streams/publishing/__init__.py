"""Publishing: appends separately written ledgers to streams as segments, exactly once (spec streams §15.7)."""
