"""A backup of a running cluster holds the ledger of every open segment, or its stream could not be opened again."""

from io import BytesIO

import pytest

from bookkeeper.administration.backup.export import write_backup
from bookkeeper.administration.backup.files import read_lines
from bookkeeper.metadata.cluster_state.backup_file import Header, Ledger, TreeNode
from bookkeeper.metadata.stores.records.restores import Restores
from bookkeeper.streams.formats.binding import Binding, encode_binding
from bookkeeper.streams.formats.segment import decode_segment
from tests.simulator.workloads.streams.base import namespace_on

from .scenario import play


async def back_up(s):
    """Return the ledgers of the backup's open segments, and all its ledgers."""
    await write_backup(
        s.cluster.driver("w"), Header(instance_id="", time_ms=0, layout=None), ["/ns"], file := BytesIO()
    )
    lines = list(read_lines(file))
    segments = [line for line in lines if isinstance(line, TreeNode) and "inprogress" in line.path]
    return {decode_segment(each.data).ledger_id for each in segments}, {x.id for x in lines if isinstance(x, Ledger)}


def with_open_segment(work):
    async def prepared(s, namespace):
        await s.cluster.driver("w").tree.write("/ns", encode_binding(Binding.to("memory://test")))
        writer = await namespace.open_writer("a", create=True)
        await writer.append(b"x")
        return await work(s, namespace, writer)

    async def scenario(s):
        return await s.on("w", prepared(s, await namespace_on(s, "w")))

    return play(scenario)


@pytest.mark.parametrize("exports_before", [0, 1])
def test_an_open_segment_is_deleted_during_the_backup(exports_before):
    async def work(s, namespace, writer):
        export, calls = Restores.export_ledger, []

        async def delete_and_export(self, ledger_id):
            if len(calls) == exports_before:
                await writer.close()
                await namespace.delete("a")
            calls.append(ledger_id)
            return await export(self, ledger_id)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Restores, "export_ledger", delete_and_export)
            return await back_up(s)

    receipt = 1
    assert with_open_segment(work) == (({0}, {0}) if exports_before else (set(), {receipt}))


def test_a_stream_that_has_lost_its_ledger_is_still_backed_up():
    async def work(s, namespace, writer):
        await namespace.client.delete_ledger(0, ignore_stream=True)
        found = await back_up(s)
        await writer.abort()
        return found

    assert with_open_segment(work) == ({0}, set())
