"""`bookkeeper stream append` with compressed and encoded text."""

import gzip

from .test_stream_commands import Shell


async def test_text_is_decoded_only_on_request(shared_uri, monkeypatch, tmp_path):
    monkeypatch.setenv("BOOKKEEPER_NAMESPACE", "/appended-text")
    shell, files = Shell(shared_uri), [tmp_path / "zipped", tmp_path / "wide"]
    files[0].write_bytes(gzip.compress(b"\xef\xbb\xbfone\r\n"))
    files[1].write_bytes("two\r".encode("utf-16"))
    for file, kind in zip(files, ["gzip", "utf-16"], strict=True):
        code, _, err = await shell.run("append", "text", "--create", str(file))
        assert (code, kind in err, "--text" in err) == (1, True, True)
    code, _, err = await shell.run("append", "text", "--text", text="a\n".encode("utf-16-le"))
    assert (code, "NUL" in err, "--encoding utf-16-le" in err) == (1, True, True)

    await shell.good("append", "text", "--create", "--text", *map(str, files))
    code, _, err = await shell.run("append", "text", "--text", text=b"\xe9\n")
    assert (code, "line 1" in err, "--encoding" in err) == (1, True, True)
    await shell.good("append", "text", "--encoding", "windows-1252", text=b"\xe9\n")
    assert await shell.good("read", "text") == "one\ntwo\né\n"
