"""What a bookie on real files does and reports when its inodes run out or its certificate is about to expire."""

import asyncio
import dataclasses
import errno
import os

import pytest

from bookkeeper.bookie.host import inodes
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.findings import Severity
from bookkeeper.doctor.inspection import inspect_status
from bookkeeper.runtime.disk.files import RealFiles
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.security.certificates import write_private
from tests.support.bookie import running_bookie
from tests.support.certificates import Pki
from tests.support.secured import client_of, round_trip
from tests.support.waiting import until


class FewInodes(RealFiles):
    """RocksDB's files count, but creating them is never refused."""

    def __init__(self, root, total):
        self.root, self.total, self.foreign = root, total, 0

    def free(self):
        return max(0, self.total - self.foreign - sum(len(a) + len(b) for _, a, b in os.walk(self.root)))

    def disk_usage(self, path):
        return dataclasses.replace(super().disk_usage(path), free_inodes=self.free(), inodes=self.total)

    def open(self, path, mode="r"):
        if mode in ("w+", "x+") and not self.exists(path) and not self.free():
            raise OSError(errno.ENOSPC, "No space left on device", path)
        return super().open(path, mode)


async def finding(bookie, name, settings=None):
    """Waits until the bookie's report leads to it."""
    async with client_of(bookie, settings or {}) as client:
        while True:
            snapshot = await inspect_status(client)
            if found := [each for each in run_checks(snapshot) if each.name == name]:
                return found[0]
            await asyncio.sleep(0.1)


async def test_without_free_inodes_a_bookie_is_read_only_and_can_restart(tmp_path):
    runtime = RealRuntime()
    files = runtime.files = FewInodes(tmp_path, 100_000)
    async with running_bookie(tmp_path, runtime, diskCheckInterval=50) as bookie:
        ledger_id = await round_trip(bookie, {})
        files.foreign += files.free()
        await until(lambda: bookie.state.read_only)
        assert str(tmp_path / "ledgers") in (await finding(bookie, "out-of-inodes")).what
    for _ in range(2):
        files.foreign += files.free()
        async with running_bookie(tmp_path, runtime, diskCheckInterval=50) as bookie, client_of(bookie, {}) as client:
            assert bookie.state.read_only
            async with client.open_ledger(ledger_id) as reader:
                assert (await reader.read_entry(0)).data == b"small"
    async with running_bookie(tmp_path, runtime, diskCheckInterval=50) as bookie:
        files.foreign = 0
        await until(lambda: not bookie.state.read_only)


async def test_without_the_reserve_it_could_not_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(inodes, "RESERVE", 0)
    runtime = RealRuntime()
    files = runtime.files = FewInodes(tmp_path, 100_000)
    async with running_bookie(tmp_path, runtime):
        pass
    files.foreign += files.free()
    with pytest.raises(OSError, match="space"):
        async with running_bookie(tmp_path, runtime):
            pass


@pytest.mark.parametrize(("days", "severity"), [(13, Severity.WARNING), (-1, Severity.DANGER)])
async def test_a_certificate_is_reported_two_weeks_before_it_expires(tmp_path, days, severity):
    pki = Pki(tmp_path / "pki")
    settings = pki.bookie_settings() | {"tlsCertFilesRefreshDurationSeconds": 1}
    async with running_bookie(tmp_path, **settings) as bookie:
        assert set(bookie.health().certificates) == {settings["tlsCertificatePath"], pki.ca}
        identity = pki.authority.issue("bookie", days=days)
        write_private(tmp_path / "pki/bookie.key", identity.key)
        write_private(tmp_path / "pki/bookie.pem", identity.chain)
        expected = int(identity.expires.timestamp() * 1000)
        await until(lambda: expected in bookie.health().certificates.values())
        found = await finding(bookie, "certificate-expiry", pki.client_settings())
    assert found.severity is severity
    assert settings["tlsCertificatePath"] in found.what
    assert pki.ca not in found.what
