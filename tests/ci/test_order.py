"""The order of the long tests."""

import pytest

from .order import changed_paths, find_base, git, ordered

SOURCES = {
    "tests/test_edited.py": "import bookkeeper.client",
    "tests/broker/test_path.py": "import bookkeeper.client",
    "tests/test_import.py": "from bookkeeper.broker.log import Log",
    "tests/test_end_to_end.py": "import subprocess",
    "tests/test_unrelated.py": "import bookkeeper.client",
    "tests/long/test_churn.py": "import bookkeeper.broker",
}


def write(root, path, text=""):
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text)


def commit(root, path):
    write(root, path)
    git(root, "add", ".")
    assert git(
        root, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--no-gpg-sign", "-nm", path
    )
    return git(root, "rev-parse", "HEAD")


def test_changes_come_first_and_the_rest_is_shuffled(tmp_path):
    def order(files, changed, seed):
        return [path for _, path, _ in ordered(tmp_path, [f"{path}::test" for path in files], changed, seed)]

    for path, source in SOURCES.items():
        write(tmp_path, path, source)
    files, changed = list(SOURCES), {"tests/test_edited.py", "src/bookkeeper/broker/log.py", "docs/client.md"}
    for seed in range(20):
        found = order(files, changed, seed)
        assert found == order(files[::-1], changed, seed)
        assert (found[0], set(found[1:4]), set(found[4:])) == (files[0], set(files[1:4]), set(files[4:]))
    assert {order(files, set(), seed)[0] for seed in range(60)} == set(files)


def test_due_tests_run_after_changed_files_and_before_the_rest_of_their_file(tmp_path):
    for path in "ab":
        write(tmp_path, path)
    ids, changed = ["a::1", "a::2", "a::3", "b::1", "b::2"], {"b", "src/bookkeeper/config.py"}
    assert ordered(tmp_path, ids, changed, 0, shard={"a::2", "b::1"}, overdue={"a::3"}) == [
        ("changed", "b", ["b::1", "b::2"]),
        ("overdue", "a", ["a::3"]),
        ("shard", "a", ["a::2"]),
        ("package", "a", ["a::1"]),
    ]


def test_the_base_in_a_fresh_clone_on_a_branch_and_without_history(tmp_path):
    origin, clone, shallow = (tmp_path / name for name in ("origin", "clone", "shallow"))
    git(tmp_path, "init", "-b", "main", origin)
    first = commit(origin, "first")
    release = commit(origin, f"tests/data/releases/{first[:8]}/surface.txt")
    recorded = commit(origin, f"tests/data/releases/{release[:8]}/surface.txt")
    tip = commit(origin, "src/bookkeeper/config.py")
    git(tmp_path, "clone", origin, clone)
    assert find_base(clone) == release
    assert find_base(clone, passed=recorded) == recorded
    assert find_base(clone, passed="f" * 40) == release
    assert changed_paths(clone, find_base(clone, recorded)) == {"src/bookkeeper/config.py"}
    commit(clone, "proposed")
    assert find_base(clone) == tip
    git(tmp_path, "clone", "--depth=1", origin.as_uri(), shallow)
    assert changed_paths(shallow, find_base(shallow)) == set()
    with pytest.raises(ValueError, match="fetch it"):
        find_base(shallow, first)
