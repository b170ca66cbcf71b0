"""What librdkafka reports if a request is lost on its way, from this broker and from Apache Kafka."""

import socket
import socketserver
import threading
from contextlib import contextmanager, suppress

import confluent_kafka as ck
import pytest

from bookkeeper.runtime.ports import free_port
from bookkeeper.testing import EmbeddedCluster
from tests.chaos.process import PATIENCE

from . import java
from .java.server import kafka_server

ADD_PARTITIONS_TO_TXN = 24
ONE_COPY = {"transaction.state.log.replication.factor": 1, "transaction.state.log.min.isr": 1}


class Proxy(socketserver.ThreadingTCPServer):
    """Forwards requests to `target`, except the next one with the API key `lose`."""

    daemon_threads = allow_reuse_address = True

    def __init__(self):
        super().__init__(("127.0.0.1", free_port()), None)
        self.advertised = {"advertised.listeners": "PLAINTEXT://{}:{}".format(*self.server_address)}
        self.target, self.lose, self.lost = None, None, threading.Event()

    def finish_request(self, client, _address):
        def respond():
            with suppress(OSError):
                while data := server.recv(1 << 16):
                    client.sendall(data)

        host, port = self.target.split(":")
        with suppress(OSError), socket.create_connection((host, port)) as server, client.makefile("rb") as requests:
            threading.Thread(target=respond, daemon=True).start()
            while size := requests.read(4):
                request = requests.read(int.from_bytes(size))
                if int.from_bytes(request[:2]) == self.lose:
                    self.lose = None
                    self.lost.set()
                else:
                    server.sendall(size + request)


@contextmanager
def server(kind, directory, settings):
    if kind == "Kafka":
        with kafka_server(directory, settings | ONE_COPY, java.NEWEST) as address:
            yield address
    else:
        listeners = {"listeners": f"PLAINTEXT://{(address := f'127.0.0.1:{free_port()}')}"}
        with EmbeddedCluster(1, brokers=1, broker_settings=settings | listeners):
            yield address


@pytest.mark.parametrize("kind", ["ours", pytest.param("Kafka", marks=[pytest.mark.interop, pytest.mark.long])])
def test_aborting_a_transaction_that_never_reached_its_coordinator_is_fatal(tmp_path, kind):
    """The coordinator's last transaction was committed, and it cannot tell that the client means a later one."""

    def begin(producer, value):
        producer.begin_transaction()
        producer.produce("t", value, partition=0)

    def new_producer():
        (producer := ck.Producer(settings | {"transactional.id": "x"})).init_transactions(PATIENCE)
        return producer

    with Proxy() as proxy, server(kind, tmp_path, proxy.advertised) as proxy.target:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        settings = {"bootstrap.servers": proxy.target, "log_level": 0}
        begin(producer := new_producer(), b"first")
        producer.commit_transaction(PATIENCE)
        proxy.lose = ADD_PARTITIONS_TO_TXN
        begin(producer, b"aborted")
        assert proxy.lost.wait(PATIENCE)
        with pytest.raises(ck.KafkaException) as caught:
            producer.abort_transaction(PATIENCE)
        assert (caught.value.args[0].name(), caught.value.args[0].fatal()) == ("INVALID_TXN_STATE", True)
        begin(producer := new_producer(), b"last")
        producer.commit_transaction(PATIENCE)
        consumer = ck.Consumer(settings | {"group.id": "g"})
        consumer.assign([ck.TopicPartition("t", 0, 0)])
        assert [consumer.poll(PATIENCE).value() for _ in range(2)] == [b"first", b"last"]
        consumer.close()
        proxy.shutdown()
