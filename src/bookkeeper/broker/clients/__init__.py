"""How clients share a broker: their accounts, their turns on the event loop, and their quotas."""
