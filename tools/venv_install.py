"""Installs pinned packages into the virtual environment that runs this file. The Makefile passes pip's arguments.

uv is several times faster than pip, but does not read pip's configuration. So the settings are translated. pip does the
work if one has no translation, if uv fails, or if INSTALLER=pip.
"""

from __future__ import annotations

import ast
import fcntl
import os
import subprocess
import sys
from pathlib import Path

BIN = Path(sys.executable).parent
INSTALL = ("install", "--constraint", "constraints.txt")

VARIABLES = {
    "index-url": ("UV_DEFAULT_INDEX",),
    "extra-index-url": ("UV_INDEX",),
    "trusted-host": ("UV_INSECURE_HOST",),
    "cert": ("SSL_CERT_FILE",),
    "client-cert": ("SSL_CLIENT_CERT",),
    "proxy": ("HTTP_PROXY", "HTTPS_PROXY"),
    "timeout": ("UV_HTTP_TIMEOUT",),
    "default-timeout": ("UV_HTTP_TIMEOUT",),
    "retries": ("UV_HTTP_RETRIES",),
    "find-links": ("UV_FIND_LINKS",),
    "no-cache-dir": ("UV_NO_CACHE",),
}
"""The variables of uv for each setting of pip."""

IRRELEVANT = {
    "break-system-packages",
    "cache-dir",
    "config-file",
    "disable-pip-version-check",
    "no-color",
    "no-input",
    "progress-bar",
    "quiet",
    "require-virtualenv",
    "root-user-action",
}

UV_OPTIONS = (
    "--no-config",
    "--index-strategy=unsafe-best-match",  # pip's way to choose among several indexes
    "--config-settings-package=pyspark:--build-option=--compression=stored",  # its 400 MB are compressed already
)


def find_pip() -> tuple[list[str], str]:
    """Return a pip command and its configuration. Borrowing the base interpreter's pip is quicker than ensurepip."""
    own = [sys.executable, "-m", "pip"]
    for pip in (own, [os.path.realpath(sys.executable), "-m", "pip", "--python", sys.executable]):
        listed = subprocess.run([*pip, "config", "list"], capture_output=True, text=True, env=audible(), check=False)
        if listed.returncode == 0:
            return pip, listed.stdout
    subprocess.run([sys.executable, "-m", "ensurepip", "--default-pip"], check=True)
    return own, subprocess.check_output([*own, "config", "list"], text=True, env=audible())


def audible() -> dict[str, str]:
    """Return an environment in which pip lists its configuration even if that says `quiet`."""
    return os.environ | {"PIP_QUIET": "0"}


def uv_variables(configuration: str) -> dict[str, str]:
    """Translate the output of `pip config list`. Raises KeyError for a setting that only pip can honour."""
    bundle = os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE")
    variables = {"SSL_CERT_FILE": bundle} if bundle else {}
    for section in ("global.", "install.", ":env:."):  # in rising precedence
        for line in configuration.splitlines():
            name, _, quoted = line.removeprefix(section).partition("=")
            if line.startswith(section) and name not in IRRELEVANT and (value := ast.literal_eval(quoted)):
                if name in ("extra-index-url", "trusted-host"):
                    value = " ".join(value.split())
                elif name == "find-links":  # pip ignores a missing directory
                    value = ",".join(each for each in value.split() if ":" in each or os.path.exists(each))
                variables |= dict.fromkeys(VARIABLES[name], value)
    return {name: value for name, value in variables.items() if value}


def install_with_uv(pip: list[str], configuration: str, arguments: list[str]) -> bool:
    try:
        environ = os.environ | uv_variables(configuration)
        if not (BIN / "uv").exists():
            subprocess.run([*pip, *INSTALL, "--quiet", "uv"], check=True)
        command = [BIN / "uv", "pip", *INSTALL, "--python", sys.executable, *UV_OPTIONS, *arguments]
        with subprocess.Popen(command, env=environ, stderr=subprocess.PIPE, text=True) as uv:
            sys.stderr.writelines(line for line in uv.stderr if not line.startswith((" + ", " Downloaded ")))
        if uv.returncode == 0:
            return True
        reason = "uv failed"
    except KeyError as setting:
        reason = f"its setting {setting} cannot be passed to uv"
    except (OSError, subprocess.CalledProcessError):
        reason = "uv is not available"
    print(f"installing with pip, because {reason}", file=sys.stderr)
    return False


def install(arguments: list[str]) -> int:
    pip, configuration = find_pip()
    arguments = [*arguments, "pip"]
    if os.environ.get("INSTALLER") != "pip" and install_with_uv(pip, configuration, arguments):
        return 0
    return subprocess.call([*pip, *INSTALL, "--quiet", *arguments])


if __name__ == "__main__":
    if sys.prefix == sys.base_prefix:
        sys.exit("this is not a virtual environment: run `make setup`")
    with Path(sys.prefix, "pyvenv.cfg").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # make may start several installs at once
        try:
            sys.exit(install(sys.argv[1:]))
        except KeyboardInterrupt:
            sys.exit(130)
