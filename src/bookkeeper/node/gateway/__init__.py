"""The port at which revocable profiles reach etcd, which itself does not trust them (spec cluster §11)."""
