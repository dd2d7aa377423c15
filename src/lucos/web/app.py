"""The routes of the server."""

from __future__ import annotations

import asyncio
import gzip
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import cache, lru_cache, partial
from hashlib import sha256
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, HTTPConnection
from starlette.requests import Request as HttpRequest
from starlette.responses import Response
from starlette.routing import Route, WebSocketRoute
from starlette.types import ASGIApp
from starlette.websockets import WebSocket

from lucos.api.metrics import CONTENT_TYPE
from lucos.api.requests import Metrics, Request, ScrapeTargets, SiteMetrics, SiteScrapeTargets
from lucos.api.web import ServerTask
from lucos.common.errors import LucError
from lucos.common.jsonlines import Failure
from lucos.web import arguments, limits
from lucos.web.agent_link import AgentLink, linked
from lucos.web.clients import client_of, credentials_of
from lucos.web.endpoints import Endpoint, endpoints_of
from lucos.web.guard import guarded
from lucos.web.logins.routes import LoginRoute, LoginRoutes
from lucos.web.openapi import document
from lucos.web.origins import Origins
from lucos.web.pages import Paging, page_of
from lucos.web.problems import Problem, json_response
from lucos.web.tunnel import carry

Handler = Callable[[HttpRequest, AgentLink], Awaitable[Response]]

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
    """The static files of the web UI. They hold no secret, so they need no token."""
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


def make_app(task: ServerTask) -> ASGIApp:
    rates, endpoints = limits.Rates(), endpoints_of(task.offers)
    origins = Origins(task.socket)
    logins = LoginRoutes(task.socket, rates, origins).routes

    @asynccontextmanager
    async def admitted(http: HTTPConnection) -> AsyncIterator[AgentLink]:
        """Nothing of a request is read before the agent has accepted its token."""
        try:
            async with linked(task.socket, credentials_of(http)) as link:
                yield link
        except Problem as problem:
            if problem.status == 401:
                rates.charge(client_of(http), time.monotonic(), limits.BAD_TOKEN_COST)
            raise

    def route(path: str, handler: Handler, method: str = "GET") -> Route:
        async def serve(http: HttpRequest) -> Response:
            async with admitted(http) as link:
                return await handler(http, link)

        return Route(path, serve, methods=[method])

    async def tunnel(client: WebSocket) -> None:
        try:
            async with admitted(client) as link:
                await carry(client, link)
        except Problem as problem:
            await client.send_denial_response(problem.response())

    described = cache(partial(document, endpoints, logins))

    async def openapi(*_: object) -> Response:
        return json_response(described())

    async def authority(_: HttpRequest) -> Response:
        pem = Path(task.ca).read_bytes()
        return Response(pem, headers={"Connection": "close"}, media_type="application/x-pem-file")

    async def page(http: HttpRequest) -> Response:
        response = file_response(http, "index.html")
        response.headers["Content-Security-Policy"] = await origins.page_policy()
        return response

    def login_route(login: LoginRoute) -> Route:
        if login.needs_token:
            return route(login.path, partial(_log_in, login), login.method)
        return Route(login.path, partial(_log_in, login), methods=[login.method])

    routes = [
        Route("/", page),
        Route("/static/{name:path}", _static_file),
        *map(login_route, logins),
        Route("/ca.pem", authority),
        route("/openapi.json", openapi),
        route("/metrics", _metrics),
        route("/metrics/targets", partial(_scrape_targets, task.port)),
        WebSocketRoute("/v1/socket", tunnel),
        *(
            route(prefix + each.path, partial(_operate, each), each.method)
            for prefix in ("", "/sites/{site}")
            for each in endpoints
        ),
    ]
    handlers = dict.fromkeys((Problem, HTTPException, LucError, ClientDisconnect), _refuse)
    app = Starlette(routes=routes, exception_handlers=handlers)
    app.router.redirect_slashes = False
    return guarded(app, rates, origins)


async def _refuse(http: HttpRequest, error: Exception) -> Response:
    match error:
        case Problem():
            return error.response()
        case HTTPException():
            problem = Problem.bad(f"{error.detail}: {http.method}", status=error.status_code)
            return problem.response(error.headers)
        case LucError():  # from a check in a request's own type
            return Problem.of(Failure.of(error)).response()
        case _:
            return Problem.bad("the client has gone").response()


async def _static_file(http: HttpRequest) -> Response:
    return file_response(http, http.path_params["name"])


async def _log_in(login: LoginRoute, http: HttpRequest, *link: AgentLink) -> Response:
    arguments.check_known(http, set())
    form = [await arguments.form_of(http, login.form)] if login.form else []
    return json_response({"result": await login.handler(http, *form, *link), "warnings": []})


async def _metrics(http: HttpRequest, link: AgentLink) -> Response:
    site = http.query_params.get("site")
    request = SiteMetrics(site, http.query_params.get("host", "")) if site else Metrics()
    return Response(msgspec.json.decode(await link.ask(request), type=str), media_type=CONTENT_TYPE)


async def _scrape_targets(port: int, http: HttpRequest, link: AgentLink) -> Response:
    sites = http.query_params.get("sites")
    request = SiteScrapeTargets(http.url.netloc, sites, port) if sites else ScrapeTargets(port)
    return Response(bytes(await link.ask(request)), media_type="application/json")


async def _operate(endpoint: Endpoint, http: HttpRequest, link: AgentLink) -> Response:
    request: Request[Any]
    if endpoint.method == "GET":
        request, paging = arguments.from_query(http, endpoint)
    else:
        request, paging = await arguments.from_body(http, endpoint), Paging()
    key = "" if endpoint.offer.reads else arguments.key_of(http)
    site = http.path_params.get("site", "")
    asking = asyncio.create_task(link.ask(request, key, site, arguments.owner_of(http)))
    others = [asyncio.create_task(_until_gone(http))]
    if endpoint.offer.recorded:
        others.append(asyncio.create_task(_until_long(link, arguments.wait_s_of(http))))
    try:
        await asyncio.wait([asking, *others], return_when=asyncio.FIRST_COMPLETED)
        if asking.done():
            return _answer(endpoint, link, asking.result(), paging)
    finally:
        for task in (asking, *others):
            task.cancel()
        await asyncio.gather(asking, *others, return_exceptions=True)
    prefix = site and f"/sites/{quote(site)}"
    place = {"Location": f"{prefix}/v1/showoperation?id={quote(link.operation)}"}
    return json_response({"operation": link.operation, "warnings": link.warnings}, 202, place)


async def _until_gone(http: HttpRequest) -> None:
    while (await http.receive())["type"] != "http.disconnect":
        pass


async def _until_long(link: AgentLink, wait_s: float) -> None:
    await link.begun.wait()
    await asyncio.sleep(wait_s)


def _answer(endpoint: Endpoint, link: AgentLink, result: msgspec.Raw, paging: Paging) -> Response:
    body: dict[str, object] = {"result": result, "warnings": link.warnings}
    headers = {}
    if link.operation:
        body["operation"] = link.operation
    if link.site:
        body["site"] = link.site
    if endpoint.listing or endpoint.gives_revision:
        value = msgspec.json.decode(result, type=endpoint.kind.result_type())
        if endpoint.listing:
            body["result"], body["next_page_token"] = page_of(value, endpoint.listing, paging)
        elif value.revision != "":
            headers["ETag"] = f'"{value.revision}"'
    return json_response(body, headers=headers)
