"""What a stream's readers need to know of Kafka's transactions (spec broker §10)."""
