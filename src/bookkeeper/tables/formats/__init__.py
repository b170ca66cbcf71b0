"""The table formats behind one interface (`api`), and what they share."""
