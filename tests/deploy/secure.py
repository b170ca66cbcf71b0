"""Checks that the secure clusters of Compose and Helm share."""

import json
import shlex
from contextlib import contextmanager

from .manual import block
from .producer import Load

STRANGER = """
import http.client, socket, ssl, struct, sys
host = sys.argv[1]
def get(port, path):
    connection = http.client.HTTPSConnection(host, port, context=ssl._create_unverified_context())
    connection.connect()
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    except OSError:
        return None
assert get(9180, "/ready") == 200
assert get(9180, "/metrics") in (401, 403)
assert get(2379, "/version") is None
assert get(2380, "/version") is None
bookie = socket.create_connection((host, 3181))
bookie.sendall(struct.pack(">iBBHqq", 20, 2, 2, 0, 0, 0))  # a read in version 2 of the protocol
assert struct.unpack(">8xi", bookie.recv(12, socket.MSG_WAITALL)) == (102,)  # unauthorized
"""
WRONG_PASSWORD = """
import json, sys
from confluent_kafka import KafkaError, Producer
errors = []
producer = Producer(json.load(open(sys.argv[1])) | {"sasl.password": "wrong", "error_cb": errors.append})
while KafkaError._AUTHENTICATION not in [each.code() for each in errors]:
    producer.poll(1)
"""


class SecureCluster:
    """Follows the pages that match `pages`. A subclass says how to run a command in a container."""

    pages: str
    folder = "."

    def __init__(self, box):
        self.box = box
        self.profile = f"/source/{self.folder}/profiles/app.librdkafka.json"
        self.load = None

    def inside(self, number, command):
        raise NotImplementedError

    def script(self, text):
        return f"cd {self.folder}\n{text}"

    def run(self, text):
        return self.box.run(self.script(text), 1200)

    def wait(self, text):
        return self.box.wait(self.script(text))

    def follow(self, containing, replace=None):
        return self.run(block(self.pages, containing, replace))

    def machines(self):
        return json.loads(self.run(self.inside(2, "bookkeeper cluster status --json 2>/dev/null")))

    def wait_healthy(self):
        self.wait(self.inside(2, "bookkeeper doctor"))
        if self.load:
            self.load.await_progress()

    def wait_repaired(self):
        self.wait(f"found=$({self.inside(2, 'bookkeeper doctor')}); [[ $found != *'marked for repair'* ]]")

    def records(self):
        return {*self.box.run(f"python3 tests/deploy/kafka_load.py read {self.profile}").splitlines()}

    @contextmanager
    def under_load(self):
        self.load = Load(self.box, self.profile)
        try:
            yield
            self.load.verify()
        finally:
            self.load.kill()
            self.load = None

    def check_credentials_are_needed(self):
        assert self.run(f"stat --format %a {self.profile}") == "600\n"
        self.run(self.inside(1, f"python -c {shlex.quote(STRANGER)} {self.machines()[0]['host']}"))
        self.box.run(f"python3 -c {shlex.quote(WRONG_PASSWORD)} {self.profile}", 120)

    def finish_ca_replacement(self):
        assert "accept only the CA" in self.run(self.inside(2, "bookkeeper cluster replace-ca --finish"))
        self.wait_healthy()
