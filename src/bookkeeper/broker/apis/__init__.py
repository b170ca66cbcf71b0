"""The handlers of Kafka's APIs."""
