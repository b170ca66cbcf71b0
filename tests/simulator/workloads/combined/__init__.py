"""The combined workload: ledgers, streams, sinks, brokers and an operator share one cluster under every fault."""
