"""Holds a sandbox with Docker or Kubernetes and the project's image, in which you can follow the manual by hand."""

import argparse
import shlex
import signal
from contextlib import ExitStack, suppress
from pathlib import Path

from .cache import conda
from .images import IMAGE, import_base_images, load_project_image, project_image, start_docker
from .kubernetes import NEXT_IMAGE, kubernetes
from .sandbox import sandbox


def with_docker(stack):
    box = stack.enter_context(sandbox())
    start_docker(box)
    import_base_images(box)
    load_project_image(box)
    return box


def with_kubernetes(stack):
    cluster = stack.enter_context(kubernetes(project_image()))
    cluster.add_volumes(*["100Gi"] * 4)
    cluster.use_dns("default")
    cluster.box.environ["PATH"] += f":{conda('kubernetes-helm=4')}"
    print(f"the nodes have the image as {IMAGE} and as {NEXT_IMAGE}")
    return cluster.box


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("engine", choices=["docker", "kubernetes"])
    parser.add_argument("shell", type=Path, help="the script to write, which runs bash in the sandbox")
    options = parser.parse_args()
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        box = (with_docker if options.engine == "docker" else with_kubernetes)(stack)
        enter = shlex.join(box.command('exec bash "$@"'))
        options.shell.write_text(f'#!/bin/sh\nexec {enter} bash "$@"\n')
        stack.callback(options.shell.unlink)
        options.shell.chmod(0o700)
        print(f"ready: run {options.shell}, or {options.shell} -c COMMAND. Ending this process removes all", flush=True)
        signal.pause()


if __name__ == "__main__":
    main()
