"""The permitted differences. Each belongs to a row of docs/reference/kafka-differences.md."""

import re

PERMITTED = [
    # The row, then patterns for "API version path ours Kafka's" and for the request
    ("Not implemented", r"ApiVersions \d /api_keys/\d+(/max_version .*| None .*)", ""),
    ("Clients", r"ApiVersions \d /api_keys/(1/min_version 4 0|\d+/min_version 0 \d)", ""),
    ("Replicas", r"CreateTopics .*error_code 0 38", "'replication_factor': 3"),
    ("Replicas", r".*error_code 0 39", r"\[1, 1\]"),
    ("Log directories", r"DescribeLogDirs .*/(partition_size|total_bytes|usable_bytes) .*", ""),
    ("Configurations", r".*/(retention.ms|min.insync.replicas)/(config_source 5 [34]|is_default .*)", ""),
    (
        "Configurations",
        r".*/(flush.messages/value 1|flush.ms/value 0|file.delete.delay.ms/value 86400000) .*",
        "",
    ),
    ("Configurations", r".*error_code (0|3) 40", "'3000000000'"),
    ("Configurations", r".*error_code 40 (0|3)", "'retention.bytes', 'value': '-5'"),
    ("Idempotence", r"Produce .*error_code (45 0|46 45)", "'producer'"),
    ("Idempotence", r"Produce .*log_append_time_ms -1 \d+", "'producer'"),
    ("Configurations", r"CreateTopics .*/value .*", r"'( 9|\+9|FALSE|compact, )"),
    ("Several faults", r"ListOffsets .*error_code (3|75) 35", ""),
    ("Several faults", r"Produce .*error_code (21 87|87 21)", "'acks': 2.*'damage'"),
    ("Several faults", r"JoinGroup .*error_code (25|82) 23", r"'protocols': \[\]"),
    (
        "Configurations",
        r"DescribeConfigs 0 .*/(is_default True False|message.timestamp.after.max.ms/value 3600000 .*)",
        "",
    ),
    ("Configurations", r"DescribeConfigs 0 .*/message.(downconversion|format|timestamp.difference)[a-z.]* None .*", ""),
    ("Configurations", r".*/configs/(max.decompressed|remote.copy.lag|errors.deadletterqueue)[a-z.]* None .*", ""),
    # Only the requests of a named user share one connection with its JoinGroup.
    ("Static members", r"(Sync|Join)Group .*error_code 25 82", r"'group_instance_id': 'b'.*'user': '"),
    ("Static members", r"Heartbeat .*error_code 25 82", r"'group_instance_id': 'b'.*'user': '"),
    ("Highest timestamp", r"ListOffsets .*error_code 0 deleted", ""),
    ("Several faults", r"Produce .*error_code 32 87", r"\(\w+, None, \d"),
    ("Compression", r"(Produce [3-6]|Fetch \d) .*error_code \d+ 76", ""),
]


def permission(found):
    """Return the row that permits a difference, or None."""
    text = f"{found.step.api} {found.step.version} {found.path} {found.ours} {found.kafkas}"
    rows = (row for row, result, body in PERMITTED if re.fullmatch(result, text) and re.search(body, str(found.step)))
    return next(rows, None)
