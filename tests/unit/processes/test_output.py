"""A server's output never blocks it, and its losses are counted."""

import os
import subprocess
import sys

import pytest

from bookkeeper.processes import output
from bookkeeper.processes.output import QueuedOutput
from tests.support.waiting import wait_until

PREAMBLE = "import sys\nfrom bookkeeper.processes.output import queue_output\nqueue_output()\n"


@pytest.mark.parametrize("blocking", [True, False])
def test_every_line_is_delivered_whole_or_counted(monkeypatch, caplog, blocking):
    monkeypatch.setattr(output, "QUEUE_BYTES", 100_000)
    reader, writer = os.pipe()
    os.set_blocking(writer, blocking)
    stream, lines, received = QueuedOutput(writer), [b"%9999d\n" % number for number in range(500)], []
    for line in lines:
        stream.write(line)
    os.set_blocking(reader, False)
    with open(reader, "rb") as pipe, open(writer, "wb"):

        def is_complete():
            received.append(pipe.read() or b"")
            return b"".join(received).count(b"\n") + sum(record.args[0] for record in caplog.records) == len(lines)

        wait_until(is_complete, "all lines are accounted for")
    delivered = b"".join(received).splitlines(keepends=True)
    assert delivered == [line for line in lines if line in delivered] != lines


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_output_resumes_after_a_full_disk(tmp_path, caplog):
    with open("/dev/full", "wb") as full, open(tmp_path / "log", "wb") as freed:
        stream = QueuedOutput(full.fileno())
        stream.write(b"one\ntwo\n")
        stream.close()
        os.dup2(freed.fileno(), full.fileno())
        stream.write(b"three\n")
        wait_until(lambda: "dropped 2 lines" in caplog.text, "the loss is reported")
    assert (tmp_path / "log").read_text() == "three\n"


@pytest.mark.parametrize(
    "end", ["sys.exit(5)", "RealRuntime().end_process(5)"], ids=["an ordinary exit", "an exit with hung threads"]
)
def test_queued_lines_are_written_in_order_before_an_exit(end):
    program = "from bookkeeper.runtime.real import RealRuntime\n"
    program += f"for n in range(2000): print(n, file=sys.stderr if n % 2 else sys.stdout)\n{end}"
    ended = subprocess.run([sys.executable, "-c", PREAMBLE + program], stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert (ended.returncode, ended.stdout.split()) == (5, [b"%d" % n for n in range(2000)])


@pytest.mark.slow
def test_a_process_exits_although_nothing_reads_its_output():
    with subprocess.Popen([sys.executable, "-c", PREAMBLE + "print('x' * 2**21)"], stdout=subprocess.PIPE) as process:
        assert process.wait(60) == 0
