"""A damaged backup is refused at a cost that does not depend on the damage."""

import pytest

from bookkeeper.metadata.cluster_state.backup_file import BackupError, Header, parse_backup


def test_a_long_damaged_list_yields_one_error():
    header = Header(instance_id="x", time_ms=1, layout=None).model_dump_json().encode()
    with pytest.raises(BackupError, match="line 2 is damaged") as refusal:
        list(parse_backup([header, b'{"kind":"mark","id":1,"replicas":[' + b"1," * 10_000 + b"1]}"]))
    assert refusal.value.__context__.error_count() == 1
