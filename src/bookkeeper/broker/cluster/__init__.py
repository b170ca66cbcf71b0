"""What the brokers of a namespace agree on: members, leaders and epochs."""
