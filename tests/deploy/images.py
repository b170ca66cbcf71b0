"""Container images, made without a registry. Debian roots stand in for the public base images."""

from __future__ import annotations

import hashlib
import os
import shutil
from pathlib import Path

from tests.releases.record import PREVIOUS
from tests.support import newest_etcd

from .cache import ROOT, cached, debian_root, execute, source_files, wheels
from .manual import block
from .sandbox import Sandbox, sandbox

IMAGE = "localhost/bookkeeper-ledger:test"
"""The name in the archive of `project_image`."""

PREVIOUS_IMAGE = "localhost/bookkeeper-ledger:previous"
"""The name in the archive of `previous_image`."""

SLIM = ("python3", "python-is-python3", "passwd")
FULL = (*SLIM, "python3-venv", "python3-dev", "gcc", "libc6-dev")
IMPORT = "docker import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin'"
BUILD_SECONDS = 1800


def start_docker(box: Sandbox) -> int:
    """Start the sandbox's own engine, and return its process id."""
    box.environ["DOCKER_HOST"] = "unix:///run/sandbox-docker.sock"
    pid = box.start("dockerd", "dockerd --rootless --host $DOCKER_HOST")
    box.wait("docker info")
    return pid


def import_base_images(box: Sandbox) -> None:
    """Give the engine the images that `deploy/Dockerfile` starts from. Their pip installs from local wheels."""
    etcd = cached("etcd", newest_etcd.VERSION, lambda path: shutil.copytree(newest_etcd.newest_etcd(), path))
    box.run(f"""
        {IMPORT} {debian_root(*SLIM)} python:3.13-slim
        {IMPORT} --change 'ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels' {debian_root(*FULL)} compiler
        printf 'FROM compiler\\nCOPY . /wheels' | docker build --tag python:3.13 --file - {wheels()}
        printf 'FROM scratch\\nCOPY etcd /usr/local/bin/' | docker build --tag {newest_etcd.IMAGE} --file - {etcd}
    """)


def is_compiled() -> bool:
    """`BOOKKEEPER_COMPILED=0` in the environment selects the uncompiled image, which builds minutes sooner."""
    return os.environ.get("BOOKKEEPER_COMPILED") != "0"


def project_image() -> Path:
    """Return an archive of `deploy/Dockerfile`'s image, for `docker load` or `ctr images import`."""
    quick = {"docker build": "docker build --build-arg BOOKKEEPER_COMPILED=0"}
    command = block("deployments/containers.md", "docker build", None if is_compiled() else quick)
    ignored = (ROOT / "deploy/Dockerfile.dockerignore").read_text().split()
    context = source_files("deploy/Dockerfile", *(line[1:] for line in ignored if line.startswith("!")))
    digests = {name: hashlib.sha256((ROOT / name).read_bytes()).digest() for name in context}

    def build(path: Path) -> None:
        with sandbox() as box:
            _build_image(box, command, IMAGE, path)

    return cached("image", (command, FULL, digests), build)


def previous_image() -> Path:
    """Return an archive of the previous release's image. It is uncompiled, and has today's dependencies."""
    command = """
        tar --extract --no-same-owner --directory / --file /previous.tar
        cp constraints.txt /previous
        cd /previous
        docker build --build-arg BOOKKEEPER_COMPILED=0 -f deploy/Dockerfile -t bookkeeper-ledger .
    """

    def build(path: Path) -> None:
        with sandbox() as box:
            execute("git", "archive", "--prefix=previous/", "--output", box.root / "previous.tar", PREVIOUS, cwd=ROOT)
            _build_image(box, command, PREVIOUS_IMAGE, path)

    return cached("previous-image", (command, FULL, PREVIOUS, wheels()), build)


def _build_image(box: Sandbox, command: str, name: str, archive: Path) -> None:
    start_docker(box)
    import_base_images(box)
    box.run(command, BUILD_SECONDS)
    box.run(f"docker tag bookkeeper-ledger {name}; docker save --output /image.tar {name}")
    shutil.copyfile(box.root / "image.tar", archive)


def load_project_image(box: Sandbox) -> None:
    """Give the engine the project's image, under the manual's name."""
    box.run(f"docker load --input {project_image()}; docker tag {IMAGE} bookkeeper-ledger")
