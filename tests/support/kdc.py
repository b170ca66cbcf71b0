"""A real MIT Kerberos KDC on loopback. Import the fixture `kdc` into the test module."""

import importlib.util
import socket
import subprocess
import time

import pytest

from tests.support.programs import require, unavailable

REALM = "BOOKKEEPER.TEST"
CONFIG = """\
[libdefaults]
default_realm = {realm}
dns_lookup_kdc = false
dns_lookup_realm = false
dns_canonicalize_hostname = false
qualify_shortname = ""
rdns = false
udp_preference_limit = 1
[realms]
{realm} = {{
kdc = 127.0.0.1:{port}
kdc_listen = 127.0.0.1:{port}
kdc_tcp_listen = 127.0.0.1:{port}
database_name = {directory}/principals
key_stash_file = {directory}/stash
max_renewable_life = 1d
}}
[logging]
default = FILE:{directory}/kdc.log
"""


class Kdc:
    """`conf` is the krb5.conf, which Java takes from -Djava.security.krb5.conf. `host` is the name of 127.0.0.1."""

    realm = REALM

    def __init__(self, directory):
        self.directory = directory
        self.host = socket.getnameinfo(("127.0.0.1", 0), 0)[0]
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self.conf = str(directory / "krb5.conf")
        (directory / "krb5.conf").write_text(CONFIG.format(realm=REALM, port=self.port, directory=directory))

    def run(self, program, *arguments):
        done = subprocess.run([require(program), *arguments], capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def keytab(self, principal, *options):
        """The keytab of a principal such as `zookeeper/localhost`, created with these `addprinc` options."""
        path = self.directory / f"{principal.replace('/', '_')}.keytab"
        if not path.exists():
            self.run("kadmin.local", "addprinc", "-randkey", *options, principal)
            self.run("kadmin.local", "ktadd", "-k", str(path), principal)
        return str(path)

    def jaas_section(self, section, principal):
        return (
            f"{section} {{ com.sun.security.auth.module.Krb5LoginModule required useKeyTab=true storeKey=true\n"
            f'  useTicketCache=false keyTab="{self.keytab(principal)}" principal="{principal}@{REALM}"; }};\n'
        )

    def unknown_services(self):
        """Count the ticket requests for services that the KDC does not know."""
        return (self.directory / "kdc.log").read_text().count("LOOKING_UP_SERVER")

    def wait_until_listening(self, process):
        log, deadline = self.directory / "kdc.log", time.monotonic() + 120
        while not (log.exists() and "commencing operation" in log.read_text()):
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, "the KDC did not start"
            time.sleep(0.02)


@pytest.fixture(scope="module")
def kdc(tmp_path_factory):
    """A running KDC, which this process and its children use through the environment."""
    if importlib.util.find_spec("gssapi") is None:
        unavailable("the gssapi package is missing: pip install '.[kerberos]'")
    server = Kdc(tmp_path_factory.mktemp("kdc"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("KRB5_CONFIG", server.conf)
        patch.setenv("KRB5_KDC_PROFILE", server.conf)
        patch.setenv("KRB5RCACHEDIR", str(server.directory))
        patch.setenv("KRB5CCNAME", f"FILE:{server.directory}/ccache")
        server.run("kdb5_util", "create", "-s", "-P", "master")
        with subprocess.Popen([require("krb5kdc"), "-n"], stderr=subprocess.DEVNULL) as process:
            try:
                server.wait_until_listening(process)
                yield server
            finally:
                process.kill()
