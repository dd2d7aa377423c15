"""The static files of the web UI. They hold no secret, so they need no token."""

from __future__ import annotations

import gzip
import re
from functools import lru_cache
from hashlib import sha256
from pathlib import Path

from starlette.exceptions import HTTPException
from starlette.requests import Request as HttpRequest
from starlette.responses import Response

FOLDER = Path(__file__).with_name("static")
_NAME = re.compile(r"[\w@-][\w@.-]*", re.ASCII)
_TYPES = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".json": "application/json",
    ".mjs": "text/javascript",
    ".png": "image/png",
    ".svg": "image/svg+xml",
    ".woff2": "font/woff2",
}


def file_response(http: HttpRequest, name: str) -> Response:
    if not all(map(_NAME.fullmatch, name.split("/"))):
        raise HTTPException(404)
    path = FOLDER / name
    try:
        plain, compressed, tag = _read(path, path.stat().st_ctime_ns)
    except OSError:
        raise HTTPException(404) from None
    headers = {"ETag": f"W/{tag}", "Cache-Control": "no-cache", "Vary": "Accept-Encoding"}
    if tag in http.headers.get("If-None-Match", ""):
        return Response(status_code=304, headers=headers)
    if accepts_gzip := re.search(
        r"\bgzip\b(?!\s*;\s*q=[0.]+\s*(,|$))", http.headers.get("Accept-Encoding", "")
    ):
        headers["Content-Encoding"] = "gzip"
    return Response(
        compressed if accepts_gzip else plain, 200, headers, _TYPES.get(path.suffix, "text/plain")
    )


@lru_cache(maxsize=512)
def _read(path: Path, _changed_ns: int) -> tuple[bytes, bytes, str]:
    content = path.read_bytes()
    return content, gzip.compress(content, 6, mtime=0), f'"{sha256(content).hexdigest()[:32]}"'
