"""Sets a machine up to run its node as a systemd service. Each step is planned only if its result is missing."""

from __future__ import annotations

import os
import pwd
import re
import shlex
import shutil
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.resources import files
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from ..errors import ConfigurationError, UnsafeOperationError
from ..security.secret_files import write_secret
from .join_file import JoinFile

USER, UNIT = "bookkeeper", "bookkeeper-node"
DATA, SETTINGS = Path("/var/lib/bookkeeper"), Path("/etc/bookkeeper")
JOIN, OPTIONS = SETTINGS / "node.join", SETTINGS / "node.env"
UNIT_FILE, SHELL_FILE = Path(f"/etc/systemd/system/{UNIT}.service"), Path("/etc/profile.d/bookkeeper.sh")

_PROGRAM, _USUAL_PROGRAM = Path(sys.executable).with_name("bookkeeper"), "/opt/bookkeeper/bin/bookkeeper"
_HIDDEN = "/home", "/root", "/run/user", "/tmp", "/var/tmp"
"""The unit's `ProtectHome` and `PrivateTmp` hide these directories from the node."""

_SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""systemd gives every system service this `PATH`, whatever root's is."""


class Step(NamedTuple):
    """One change to the machine. `run` raises `OSError` or `UnsafeOperationError`."""

    text: str
    run: Callable[[], object]


@dataclass(frozen=True)
class Installation:
    """`options` are the node's, besides its directory and join file."""

    join: Path
    options: Sequence[str] = ()
    disable_etcd: bool = False
    program: Path = _PROGRAM
    interpreter: Path = Path(sys.executable)

    def plan(self) -> list[Step]:
        """Return the missing steps, and change nothing. Raises `ConfigurationError` or `OSError`."""
        self._check()
        return [*self._etcd(), *self._user(), *self._files(), *self._service()]

    def notes(self) -> Iterator[str]:
        """Name the files that an operator has changed. They are kept."""
        for path, text in (OPTIONS, self._options_text()), (UNIT_FILE, self._unit_text()):
            if path.exists() and path.read_text() != text:
                yield f"kept {path}, which differs from what this command would write. To replace it, delete it first"

    def _check(self) -> None:
        new = JoinFile.read(self.join)
        if not Path("/run/systemd/system").is_dir():
            start = shlex.join([str(self.program), "node", "--dir", str(DATA), "--join", str(self.join), *self.options])
            raise ConfigurationError(f"systemd does not run here, so there is nothing to install: run `{start}`")
        self._check_programs()
        self._check_settings_files()
        if JOIN.exists() and ((old := JoinFile.read(JOIN)).cluster, old.host) != (new.cluster, new.host):
            raise ConfigurationError(
                f"this machine is installed as {old.host}, and {self.join} belongs to another machine or cluster. If "
                f"that installation was a mistake, run `systemctl stop {UNIT}`, delete {JOIN}, and repeat this command"
            )

    def _check_programs(self) -> None:
        """The command is a script, which also needs its interpreter, the standard library and this package."""
        for path in self.program, self.interpreter, Path(os.__file__), Path(__file__):
            if obstacle := _obstacle(path):
                raise ConfigurationError(
                    f"the service could not run {self.program}, because {obstacle}: install the package in a virtual "
                    "environment such as /opt/bookkeeper, with a Python outside the home and temporary directories"
                )
        if found := shutil.which("etcd", path=_SERVICE_PATH):
            if obstacle := _obstacle(Path(found)):
                raise ConfigurationError(f"the service could not run {found}, because {obstacle}: copy etcd there")
        elif found := shutil.which("etcd"):
            raise ConfigurationError(f"{found} is not on the PATH of systemd's services: copy it to /usr/local/bin")
        else:
            raise ConfigurationError("etcd is not installed: install version 3.4 or later, on Debian as etcd-server")

    def _check_settings_files(self) -> None:
        for path in _settings_files(self.options):
            obstacle = _obstacle(path) if path.is_absolute() else "its path is relative"
            if obstacle:
                raise ConfigurationError(
                    f"the service could not read --conf {path}, because {obstacle}: put the file into {SETTINGS}, "
                    "and pass its full path"
                )

    def _etcd(self) -> Iterator[Step]:
        if _succeeds("systemctl", "is-enabled", "etcd") or _succeeds("systemctl", "is-active", "etcd"):
            if not self.disable_etcd:
                raise ConfigurationError(
                    "the service etcd would take the ports of the node's own etcd: if nothing uses that service, as "
                    "after installing Debian's package, pass --disable-etcd"
                )
            yield _command("systemctl", "disable", "--now", "etcd")

    def _user(self) -> Iterator[Step]:
        try:
            uid = pwd.getpwnam(USER).pw_uid
        except KeyError:
            uid = None
            yield _command("useradd", "--system", "--user-group", USER)
        for path in SETTINGS, DATA:
            if not path.exists():
                yield _command("install", "-d", "-m", "750", "-o", USER, "-g", USER, str(path))
            elif path.stat().st_uid != uid:  # `cluster create` has run first
                yield _command("chown", "-R", f"{USER}:{USER}", str(path))

    def _files(self) -> Iterator[Step]:
        if not JOIN.exists():  # the installed file may be newer, after a move or a replacement of the CA
            yield Step(f"copy {self.join} to {JOIN}", self._copy_join)
        variables = f"PATH={shlex.quote(str(self.program.parent))}:$PATH BOOKKEEPER_JOIN={JOIN}"
        shell = f'if [ "$(id -u)" = 0 ]; then\n  export {variables} BOOKIE_CONF={DATA}/conf/node.conf\nfi\n'
        for path, text in (OPTIONS, self._options_text()), (UNIT_FILE, self._unit_text()), (SHELL_FILE, shell):
            if not path.exists():
                yield Step(f"write {path}", partial(_write, path, text))

    def _service(self) -> Iterator[Step]:
        if not (UNIT_FILE.exists() and all(_succeeds("systemctl", each, UNIT) for each in ("is-enabled", "is-active"))):
            yield _command("systemctl", "daemon-reload")
            yield _command("systemctl", "enable", "--now", "--no-block", UNIT)  # it may wait for the other machines

    def _options_text(self) -> str:
        return f"OPTIONS={shlex.join(['--join', str(JOIN), *self.options])}\n"

    def _unit_text(self) -> str:
        unit = (files(__package__) / f"{UNIT}.service").read_text()
        return unit.replace(_USUAL_PROGRAM, shlex.quote(str(self.program)))

    def _copy_join(self) -> None:
        write_secret(partial_copy := JOIN.with_suffix(".new"), self.join.read_bytes())
        shutil.chown(partial_copy, USER, USER)
        partial_copy.replace(JOIN)


def _settings_files(options: Sequence[str]) -> Iterator[Path]:
    """Yield the values of the node's option `--conf`, in each of its spellings."""
    for previous, word in pairwise(["", *options]):
        if previous in ("--conf", "-c"):
            yield Path(word)
        elif attached := re.fullmatch("(?:--conf=|-c)(.+)", word):
            yield Path(attached[1])


def _obstacle(path: Path) -> str | None:
    """Return why the service could not read a file that root can, or None."""
    if not path.is_file():
        return f"{path} is not a file"
    target = path.resolve()
    for each in path, target:
        if hidden := next(filter(each.is_relative_to, _HIDDEN), None):
            return f"its unit hides {hidden}, which has {each}"
    for each in target, *target.parents, *path.parents:
        if not _is_accessible(each):
            return f"the user {USER} may not read {each}"
    return None


def _is_accessible(path: Path) -> bool:
    """Whether the service's user, who may not exist yet, can read a file or enter a directory once it is installed."""
    try:
        user = pwd.getpwnam(USER)
    except KeyError:
        user = None
    for own in SETTINGS, DATA:
        if path.is_relative_to(own) and (user is None or own.stat().st_uid != user.pw_uid):
            return True  # the installation gives it to the user
    status = path.stat()
    needed = stat.S_IXOTH if path.is_dir() else stat.S_IROTH
    if user is not None and status.st_uid == user.pw_uid:
        needed <<= 6
    elif user is not None and status.st_gid in os.getgrouplist(USER, user.pw_gid):
        needed <<= 3
    return bool(status.st_mode & needed)


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    write_secret(path, text.encode())
    path.chmod(0o644)


def _run(*words: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"}
    return subprocess.run(words, env=environment, capture_output=True, text=True, check=False)


def _succeeds(*words: str) -> bool:
    return _run(*words).returncode == 0


def _command(*words: str) -> Step:
    def run() -> None:
        if (done := _run(*words)).returncode:
            cause = done.stderr.strip() or f"exit code {done.returncode}"
            raise UnsafeOperationError(f"`{shlex.join(words)}` failed ({cause}): correct that, and install again")

    return Step(shlex.join(words), run)
