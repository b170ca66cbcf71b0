"""Turns the errors of obstore and botocore into one line with a cause and a remedy. No I/O.

Servers publish these lines in the metadata store, which every client can read. So a line never quotes a response:
after a wrong signature, S3 repeats the whole request, with its access key and its session token.
"""

from __future__ import annotations

import re

LONGEST_SUMMARY = 300

_CREDENTIALS = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY for this process, or give its machine a role"
_ENDPOINT = "check AWS_ENDPOINT_URL, the network, and that the store runs"
_RIGHTS = "grant this process the rights in docs/operate/object-storage.md"
_REGION = "the bucket is in another region; set AWS_REGION to the bucket's"
_TOKEN = "the session token is invalid or has expired; renew this process's credentials"

_BY_CODE = {
    "NoSuchBucket": "the bucket does not exist; create it, or correct its name",
    "InvalidAccessKeyId": "the store does not know the access key; check AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL",
    "SignatureDoesNotMatch": "the store rejects the secret key; check AWS_SECRET_ACCESS_KEY",
    "AccessDenied": f"the store denies the access; {_RIGHTS}",
    "ExpiredToken": _TOKEN,
    "InvalidToken": _TOKEN,
    "RequestTimeTooSkewed": "this machine's clock differs from the store's; synchronise the clocks",
    "AuthorizationHeaderMalformed": _REGION,
    "PermanentRedirect": _REGION,
    "NotImplemented": "the store lacks a feature, such as conditional writes; upgrade it, or use another one",
}

_BY_PHRASE = {
    "Unable to locate credentials": f"no credentials were found; {_CREDENTIALS}",
    "Partial credentials": f"the credentials are incomplete; {_CREDENTIALS}",
    "Invalid bucket name": "the bucket's name is invalid; correct the URL",
    "Could not parse path": "the prefix has an empty or invalid part; correct the URL",
    "Invalid endpoint": "the endpoint is no URL; write AWS_ENDPOINT_URL like https://HOST:PORT",
    "SSL validation failed": "TLS with the store failed; check the endpoint's scheme, or name its CA in AWS_CA_BUNDLE",
}

_UNREACHABLE = re.compile("Could not connect|Connect timeout|Read timeout|Connection was closed|HTTP error")
_CODE = re.compile(r"<Code>([\w.]{1,60})</Code>")
_STATUS = re.compile(r"status code: (\d{3})")
_ORIGIN = re.compile(r"(https?://)(?:[^\s/]*@)?([\w.:\[\]-]+)")
_URL = re.compile(r"https?://\S+")


def response_code(error: Exception) -> str:
    """Return S3's name for an error, such as `NoSuchKey`, or an empty string."""
    found = _CODE.search(str(error))
    return found[1] if found else ""


def response_status(error: Exception) -> int | None:
    """Return the HTTP status behind an error, or None if there was no response."""
    found = _STATUS.search(str(error))
    return int(found[1]) if found else None


def explain(error: Exception) -> str:
    """Describe a failed request. The same cause gives the same text, so that a server's report stays unchanged."""
    text = str(error).partition("\n\nDebug source")[0]
    code = response_code(error)
    if code in _BY_CODE:
        return _BY_CODE[code]

    status = response_status(error)
    if code or status is not None:
        response = " ".join(str(part) for part in (status, code) if part)
        remedy = _RIGHTS if status in (401, 403) else "check its health and its log"
        return f"{_store_in(text)} responds with the error {response}; {remedy}"

    for phrase, explanation in _BY_PHRASE.items():
        if phrase in text:
            return explanation
    if _UNREACHABLE.search(text):
        return f"the connection to {_store_in(text)} fails; {_ENDPOINT}"

    first_line = text.strip().partition("\n")[0] or type(error).__name__
    summary = _URL.sub(lambda url: _store_in(url[0]), first_line.partition("<")[0])
    return f"{summary[:LONGEST_SUMMARY]}; check this process's settings for AWS"


def _store_in(text: str) -> str:
    """Return the first address in a text, without its credentials, path and query."""
    found = _ORIGIN.search(text)
    return found[1] + found[2] if found else "the store"
