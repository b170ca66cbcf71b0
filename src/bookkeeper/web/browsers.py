"""Keeps web pages from calling the API through an operator's browser (spec safety §9, SEC-44, SEC-45).

A page can send a cross-site request, which its `Origin` header shows, or point its own host name at this server (DNS
rebinding), which the `Host` header shows. Browsers send `Origin` with every PUT, POST and DELETE. A page can omit
`Origin` on a GET and choose its `User-Agent`, so a listener on loopback, which only such a page could expose, checks
the `Host` of every request. On other listeners scripts may use any host name, because a bookie cannot know them all.
"""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import ip_address
from urllib.parse import urlsplit

from .messages import Request


def is_cross_site(request: Request) -> bool:
    """Whether another site caused this request, also through a link or an image, which send no `Origin`."""
    headers = request.headers
    if "sec-fetch-site" in headers:  # sent only to HTTPS and loopback addresses
        return headers["sec-fetch-site"] not in ("none", "same-origin")
    referrer = headers.get("referer", "").partition("://")[2].partition("/")[0]
    return bool(referrer) and referrer.lower() != headers.get("host", "").lower()


def refusal(request: Request, allowed_hosts: Collection[str], *, check_all: bool = False) -> str:
    """Why a request is refused; empty if it is accepted. `allowed_hosts` are in lower case.

    `check_all`: also check requests that do not look like a browser's.
    """
    host, origin = request.headers.get("host", "").lower(), request.headers.get("origin")
    if origin is None and not request.headers.get("user-agent", "").startswith("Mozilla/") and not (check_all and host):
        return ""
    if origin is not None and origin.lower().partition("://")[2] != host:
        return "cross-origin requests are not allowed"
    try:
        name = urlsplit(f"//{host}").hostname or ""
        if name != "localhost" and name not in allowed_hosts and "*" not in allowed_hosts:
            ip_address(name)
    except ValueError:
        return "unknown host name; use an IP address, or add the name to httpServerAllowedHosts"
    return ""
