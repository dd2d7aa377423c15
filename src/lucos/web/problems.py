"""Errors as HTTP answers."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from starlette.responses import Response

from lucos.api.protocol import REQUEST_BYTES_MAX
from lucos.common.errors import ErrorKind, InputError
from lucos.common.jsonlines import Failure

STATUSES = {
    ErrorKind.UNAUTHENTICATED: 401,
    ErrorKind.CODE_REQUIRED: 401,
    ErrorKind.FORBIDDEN: 403,
    ErrorKind.UNKNOWN_OBJECT: 404,
    ErrorKind.ALREADY_EXISTS: 409,
    ErrorKind.REFUSED: 409,
    ErrorKind.ENVIRONMENT_MISSING: 409,
    ErrorKind.OPERATION_FAILED: 409,
    ErrorKind.RESULT_LOST: 409,
    ErrorKind.STALE: 412,
    ErrorKind.INPUT_ERROR: 422,
    ErrorKind.BUSY: 429,
    ErrorKind.UNREACHABLE: 503,
    ErrorKind.REGISTRY_FAILED: 503,
}
_HEADERS = {401: {"WWW-Authenticate": "Bearer"}, 429: {"Retry-After": "1"}}


class ErrorAnswer(msgspec.Struct, frozen=True, omit_defaults=True):
    """Why a request has failed. `operation` is the id of the operation, if one was begun."""

    error: Failure
    operation: str = ""


def json_response(value: object, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    return Response(msgspec.json.encode(value), status, headers, "application/json")


class Problem(Exception):
    def __init__(self, status: int, failure: Failure, operation: str = "") -> None:
        super().__init__(failure.message)
        self.status, self.failure, self.operation = status, failure, operation

    @classmethod
    def of(cls, failure: Failure, operation: str = "") -> Problem:
        status = STATUSES.get(failure.cause or failure.kind) or STATUSES.get(failure.kind, 500)
        return cls(status, failure, operation)

    @classmethod
    def bad(
        cls, message: str, hint: str = "/openapi.json describes the requests", status: int = 400
    ) -> Problem:
        return cls(status, Failure.of(InputError(message, hint=hint)))

    @classmethod
    def too_large(cls, bytes_max: int = REQUEST_BYTES_MAX) -> Problem:
        size = f"{bytes_max >> 20} MiB" if bytes_max >> 20 else f"{bytes_max >> 10} KiB"
        return cls.bad(f"a request may have {size}", "send less at a time", 413)

    def response(self, headers: Mapping[str, str] | None = None) -> Response:
        """The error response.

        It closes the connection, which drops unauthenticated clients and unread bodies.
        """
        more = {"Connection": "close", **_HEADERS.get(self.status, {}), **(headers or {})}
        return json_response(ErrorAnswer(self.failure, self.operation), self.status, more)
