"""Object stores: the interface (`api`), and its implementations for S3 and for a directory."""
