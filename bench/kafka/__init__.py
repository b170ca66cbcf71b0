"""The broker and native streams beside Apache Kafka, on the same machine: `make bench-kafka`.

protocol  the same Kafka client on our broker and on Kafka
failover  a broker with 1,000 partitions: its memory, and the takeover after a kill
acls      produce and fetch with 1,000 ACLs and with none
rows      what is measured, of whom
brokers   three brokers of Kafka's
theirs    a Kafka client that writes and reads; a process of its own
processes programs that are measured: their JSON, and how much memory they took
owner     a writer that is killed, and the one that takes over
report    the figures as JSON, table and picture
"""
