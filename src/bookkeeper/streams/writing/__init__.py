"""The stream writer: queues records, packs them into entries, and sends those to ledgers."""
