"""The OpenAPI document of the endpoints."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

import msgspec

import lucos
from lucos.api.web import OWNER_PATTERN, Role, role_name
from lucos.web import arguments
from lucos.web.endpoints import Endpoint
from lucos.web.logins.routes import LoginRoute
from lucos.web.pages import Paging
from lucos.web.problems import ErrorAnswer

Json = dict[str, Any]

ERRORS = {
    400: "The request does not have the form that this document describes.",
    401: "The token or the password is missing, wrong, revoked or expired.",
    403: "The token's role does not allow this.",
    404: "There is no such object.",
    408: "The body came too slowly.",
    409: "The operation is not possible now, or it started and failed.",
    412: "The object has another revision by now.",
    413: "The request is too large.",
    422: "An argument is wrong.",
    429: "There are too many requests.",
    431: "The request's headers are too large.",
    500: "A defect of LUC OS.",
    503: "The agent, the registry or another host does not answer.",
}
_SCHEMAS = "#/components/schemas/"
_REFUSALS = {str(code): {"$ref": f"#/components/responses/{code}"} for code in ERRORS}
_TEXT = {"type": "string"}
_WARNINGS = {
    "type": "array",
    "items": _TEXT,
    "description": "For example, that a list omits an unreachable host.",
}
_OPERATION = _TEXT | {"description": "The id of the operation."}
_LOCAL = {"url": "/", "description": "The site of this host."}
_FORWARDED = {
    "url": "/sites/{site}",
    "description": "An autonomous site. This host forwards the request with the caller's signature.",
    "variables": {"site": {"default": "main", "description": "A `registry` in the result of `sitels`."}},
}


def document(endpoints: Sequence[Endpoint], logins: Sequence[LoginRoute] = ()) -> Json:
    kinds = [
        ErrorAnswer,
        Paging,
        *(kind for each in logins for kind in (each.form, each.result)),
        *(kind for each in endpoints for kind in (each.kind, each.kind.result_type())),
    ]
    (error, paging, *schemas), components = msgspec.json.schema_components(
        kinds, ref_template=_SCHEMAS + "{name}"
    )
    components = _portable(components)
    paths = {
        each.path: {each.method.lower(): _login(each, schemas.pop(0), schemas.pop(0))} for each in logins
    }
    for endpoint, request, result in zip(endpoints, schemas[::2], schemas[1::2], strict=True):
        described = _operation(endpoint, _portable(result))
        if endpoint.method == "GET":
            for struct in (request, paging) if endpoint.listing else (request,):
                described["parameters"] += _query(components[struct["$ref"].removeprefix(_SCHEMAS)])
        else:
            required = any(field.required for field in msgspec.structs.fields(endpoint.kind))
            described["requestBody"] = {"required": required, "content": _json(request)}
        paths[endpoint.path] = {endpoint.method.lower(): described}
    return {
        "openapi": "3.1.0",
        "info": {"title": "LUC OS", "version": lucos.__version__},
        "security": [{"token": []}],
        "servers": [_LOCAL, _FORWARDED],
        "paths": paths,
        "components": {
            "schemas": components,
            "responses": {
                str(code): {"description": why, "content": _json(error)} for code, why in ERRORS.items()
            },
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation(endpoint: Endpoint, result: Json) -> Json:
    offer, parameters = endpoint.offer, []
    fields = {"result": result, "warnings": _WARNINGS}
    if endpoint.listing:
        fields["next_page_token"] = _TEXT | {"description": "Empty on the last page."}
    done = _answer("The operation has finished. In a list of outcomes, check each `ok`.", fields)
    responses: Json = {"200": done}
    if endpoint.gives_revision:
        done["headers"] = {"ETag": {"description": "The revision, for If-Match.", "schema": _TEXT}}
    if endpoint.takes_revision:
        parameters.append(_header("If-Match", "The ETag of what is changed.", pattern=arguments.ETAG))
    if not offer.reads:
        text = "A request with a key that was seen starts nothing, and gets the first one's answer."
        parameters.append(_header("Idempotency-Key", text, maxLength=arguments.KEY_MAX))
    if offer.needs == Role.OPERATE:
        parameters.append(_header("Luc-Owner", "Act for this owner, as `group:web`.", pattern=OWNER_PATTERN))
    if offer.recorded:
        text = f"`wait=SECONDS` until the answer is 202: {arguments.WAIT_S}; at most {arguments.WAIT_MAX_S}."
        parameters.append(_header("Prefer", text))
        responses["202"] = _answer(
            "The operation is still running.", {"operation": _OPERATION, "warnings": _WARNINGS}
        )
        responses["202"]["headers"] = {"Location": {"description": "Shows the operation.", "schema": _TEXT}}
    about = inspect.cleandoc(vars(endpoint.kind)["__doc__"] or "")
    return {
        "operationId": offer.op,
        "tags": [endpoint.kind.__module__.rpartition(".")[2]],
        "description": f"{about}\n\nRequired role: {role_name(offer.needs)}.".strip(),
        "x-needs": offer.needs,
        "parameters": parameters,
        "responses": responses | _REFUSALS,
    }


def _login(login: LoginRoute, form: Json, result: Json) -> Json:
    described: Json = {
        "operationId": login.handler.__name__.replace("_", ""),
        "tags": ["logins"],
        "servers": [_LOCAL],
        "description": inspect.getdoc(login.handler),
        "responses": {"200": _answer("Success.", {"result": result, "warnings": _WARNINGS})} | _REFUSALS,
    }
    if login.form:
        described["requestBody"] = {"required": bool(login.form.__struct_fields__), "content": _json(form)}
    return described if login.needs_token else described | {"security": []}


def _answer(description: str, fields: Json) -> Json:
    site = {"type": "string", "description": "The other autonomous site in which the name was found."}
    schema = {
        "type": "object",
        "properties": {"operation": _OPERATION, "site": site} | fields,
        "required": [*fields],
    }
    return {"description": description, "content": _json(schema)}


def _json(schema: Json) -> Json:
    return {"application/json": {"schema": schema}}


def _header(name: str, description: str, **bounds: object) -> Json:
    return {"name": name, "in": "header", "description": description, "schema": _TEXT | bounds}


def _query(struct: Json) -> list[Json]:
    """A query has no null: the parameter is left out."""
    found = []
    for name, schema in struct["properties"].items():
        given = next((each for each in schema.get("anyOf", ()) if each != {"type": "null"}), schema)
        found.append({"name": name, "in": "query", "required": name in struct["required"], "schema": given})
    return found


def _portable(schema: Any) -> Any:
    """With the patterns of Python as those of JSON Schema, which has no `\\Z`."""
    if isinstance(schema, list):
        return [*map(_portable, schema)]
    if not isinstance(schema, dict):
        return schema
    return {
        key: value.replace(r"\Z", "$") if key == "pattern" and isinstance(value, str) else _portable(value)
        for key, value in schema.items()
    }
