"""Settings files and their meaning. The interop tests check the same values against Java's ServerConfiguration."""

DIRS = "ledgerDirectories"
ENVIRONMENT = {"DATA": "/d", "TWO": "a:1,b:2", "INDIRECT": "${base}", "BOOKIE_EXTRA_OPTS": "-Xmx1g -Ddata.dir=/s"}
INCLUDES = {
    "site.inc": b"ledgerDirectories=/i\nbookiePort=5\n",
    "sub/outer.inc": b"include=inner.inc\n",
    "sub/inner.inc": b"ledgerDirectories=/inner\n",
}
FORMS = [
    (b"ledgerDirectories = /a , /b \r\n", DIRS, ["/a", "/b"]),
    (b"bookiePort=1\rledgerDirectories=/a", DIRS, ["/a"]),
    (b"\t ledgerDirectories /a\n", DIRS, ["/a"]),
    (b"ledgerDirectories: /disk=1\n", DIRS, ["/disk=1"]),
    (b"ledgerDirectories=/a\nledgerDirectories=/b,/c\n", DIRS, ["/a", "/b", "/c"]),
    (b"ledgerDirectories=/a,\\\n# /b,\\\n\n ! x\n  /c\n", DIRS, ["/a", "/c"]),
    (b"# comment \\\nledgerDirectories=/a\n", DIRS, ["/a"]),
    (b"ledgerDirectories=/a\\\\\nbookiePort=1\n", DIRS, ["/a\\"]),
    (b"ledgerDirectories=/a\\ b\\#\\=\\q\n", DIRS, ["/a\\ b#=\\q"]),
    (b"ledgerDirectories=/\\u00e9\\ud83d\\ude00\n", DIRS, ["/\xe9\U0001f600"]),
    (b"# \xf6\x85ledgerDirectories=/x\nledgerDirectories=/\xe9\n", DIRS, ["/\xe9"]),
    (b"\xef\xbb\xbf# comment\nledgerDirectories=/a\n", DIRS, ["/a"]),
    (b'ledgerDirectories="/a" # fast\n', DIRS, ['"/a" # fast']),
    (b"extraServerComponents\nledgerDirectories=/a\n", DIRS, ["/a"]),
    (b"ledgerDirectories=${base}/a\nbase=${root}/b\nroot=/r\n", DIRS, ["/r/b/a"]),
    (b"base=/x,/y\nledgerDirectories=${base}\n", DIRS, ["/x", "/y"]),
    (b"base=/x,/y\nledgerDirectories=${base}/z\n", DIRS, ["/x/z"]),
    (b"ledgerDirectories=${env:DATA}/a,${sys:data.dir}\n", DIRS, ["/d/a", "/s"]),
    (b"ledgerDirectories=${env:UNSET_HERE:-/default}/a\n", DIRS, ["/default/a"]),
    (b"base=/b\nledgerDirectories=${env:INDIRECT}\n", DIRS, ["/b"]),
    (b"ledgerDirectories=/a\nINCLUDE=site.inc\n", DIRS, ["/a", "/i"]),
    (b"name=site\ninclude=${name}.inc\nbookiePort=6\n", "bookiePort", 5),
    (b"include=sub/outer.inc\n", DIRS, ["/inner"]),
    (b"includeoptional=absent.inc\nledgerDirectories=/a\n", DIRS, ["/a"]),
    (b"journalDirectories=\njournalDirectory=/j\n", "journalDirectories", ["/j"]),
    (b"zkServers=a\\:1\nzkServers b:2\n", "zkServers", "a:1,b:2"),
    (b"zkServers=a:1\\,b:2\n", "zkServers", "a:1,b:2"),
    (b"zkServers=a:1, b:2\n", "zkServers", "a:1,b:2"),
    (b"zkServers=${env:TWO}\n", "zkServers", "a:1,b:2"),
    (b"bookiePort=1\nbookiePort=2\n", "bookiePort", 1),
    (b"bookiePort=0xFA0\n", "bookiePort", 4000),
    (b"bookiePort=0b101\n", "bookiePort", 5),
    (b"bookiePort=+010\n", "bookiePort", 10),
    (b"numReadWorkerThreads=0\nbookiePort=1\n", "bookiePort", 1),
    (b"diskUsageThreshold=0.97f\n", "diskUsageThreshold", 0.97),
    (b"diskUsageThreshold=.5D\n", "diskUsageThreshold", 0.5),
    (b"diskUsageThreshold=9e-1\n", "diskUsageThreshold", 0.9),
    (b"allowLoopback=ON\n", "allowLoopback", True),
    (b"allowLoopback=y\n", "allowLoopback", True),
]


def write(directory, data):
    for name, text in {**INCLUDES, "bk.conf": data}.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_bytes(text)
    return directory / "bk.conf"
