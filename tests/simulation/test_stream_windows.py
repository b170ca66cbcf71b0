"""The stream workloads with limits so small that they read windows of the segment list (spec streams §9.2)."""

import pytest

from bookkeeper.streams.segments import windows
from bookkeeper.streams.segments.listing import SegmentList
from tests.simulator.runner import check_seed
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled


@pytest.mark.long
@pytest.mark.parametrize("workload", ["streams", "delivery", "sinks", "broker"])
def test_a_workload_passes_with_windows(workload, monkeypatch):
    partial, read_window = [], SegmentList._window

    async def counted(self, names, focus):
        window = await read_window(self, names, focus)
        partial.append(window is not None and len(window) < window.total)
        return window

    monkeypatch.setattr(windows, "SHORT", 2)
    monkeypatch.setattr(windows, "MARGIN", 2)
    monkeypatch.setattr(SegmentList, "_window", counted)
    for seed in range(10):  # some seeds keep too few segments for a partial window
        check_seed(seed, Options(workload))
        if seed + 1 >= scaled(1, 10) and any(partial):
            break
    assert any(partial)
