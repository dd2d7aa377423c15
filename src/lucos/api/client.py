"""The client of the agent's socket (api.protocol): plain blocking sockets, one connection a request."""

from __future__ import annotations

import os
import socket
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any, ClassVar, TypeVar, cast, overload

import msgspec

from lucos.api.errors import ConnectionLost, UnknownArgument, UnknownOperation, read_ending
from lucos.api.login import SCHEME, SavedLogin, read_login, update_login
from lucos.api.protocol import API_VERSION, OUTAGE_S, REQUEST_BYTES_MAX, op_at
from lucos.api.requests import Connect, Console, Ping, Request, Screen, WebHosts
from lucos.common.child_processes import run_program
from lucos.common.errors import (
    EnvironmentMissing,
    ErrorKind,
    InputError,
    LucError,
    OperationFailed,
    Refused,
    Unreachable,
)
from lucos.common.jsonlines import Failure, LineReader, LineTooLong, encode_line
from lucos.common.retries import Attempts
from lucos.compat.message_texts import cause_of
from lucos.model import Event
from lucos.model.ready import ready

DEFAULT_SOCKET = Path("/run/luc/agent.sock")
CONFIGURATION = Path("/etc/luc/agent.toml")
# The sockets of lucos.lab's agents. Importing that module would more than double the time of `luc ps`.
LAB_SOCKETS = (Path("/run/luc-lab"), "*/*/luc/agent.sock")
ANSWER_TIMEOUT_S = 10.0
# The VM's host may first have to join the VM's network.
CONNECT_TIMEOUT_S = 30.0
START_S = 10.0
SPARES_MAX, SPARES_AGE_S = 8, 3600.0
_OLDER_AGENT = "the agent is of an earlier release: upgrade this host, or systemctl restart luc-agent"

THREAD_SITE = ContextVar("site", default="")
"""While `luc` runs a command for several sites: the site of the clients that this thread creates."""

T = TypeVar("T")
OnEvent = Callable[[Event], None]
Timeout = float | msgspec.UnsetType | None
ready(Event)


@ready
class _Line(msgspec.Struct):
    item: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    operation: str = ""
    site: str = ""
    ok: bool | None = None
    result: msgspec.Raw = msgspec.Raw(b"null")
    error: Failure = Failure()


class Client:
    """Requests to one agent. `path` is its socket, or the address of `luc login`.

    Empty means the agent that `find_socket` finds. With a `site`, the agent forwards each request to that
    autonomous site. Without one, the agent finds the site of the VE, VM or disk that a request names.
    """

    default_site: ClassVar[str] = ""
    """Set while `luc` runs a command for a site."""
    default_owner: ClassVar[str] = ""
    """Set while `luc` runs a command with `--owner`."""
    default_on_event: ClassVar[OnEvent | None] = None
    """Set while `luc` runs. It gets the events of calls that have no `on_event`."""
    default_on_site: ClassVar[Callable[[str], None] | None] = None
    """Set while `luc` runs. It gets the other site in which the agent has found a name."""

    def __init__(self, path: str | os.PathLike[str] = "", site: str = "") -> None:
        self._site = site or THREAD_SITE.get()
        self.path = os.fspath(path) or find_socket()
        self._latest: _Connection | None = None
        self._patience_s = 0.0

    @property
    def site(self) -> str:
        return self._site or self.default_site

    @site.setter
    def site(self, site: str) -> None:
        self._site = site

    @property
    def found_site(self) -> str:
        """The other site in which the agent has found the name in the latest call; else ""."""
        return self._latest.found_site if self._latest else ""

    @property
    def operation_id(self) -> str:
        """The id of the latest call's operation, as soon as the agent has told it; else ""."""
        return self._latest.operation_id if self._latest else ""

    @overload
    def call(
        self,
        request: Request[T],
        *,
        key: str = "",
        on_event: OnEvent | None = None,
        answer_timeout_s: Timeout = msgspec.UNSET,
    ) -> T: ...

    @overload
    def call(self, request: str, result: type[T], **args: Any) -> T: ...

    def call(
        self,
        request: Request[T] | str,
        result: type[T] | None = None,
        *,
        key: str = "",
        on_event: OnEvent | None = None,
        answer_timeout_s: Timeout = msgspec.UNSET,
        **args: Any,
    ) -> T:
        """The result of `request`; `on_event` gets each event as it comes.

        The call lasts as long as the agent sends heartbeats, and rides out an outage of `OUTAGE_S`. Instead,
        `answer_timeout_s` bounds each wait for an event (None: no bound). Raises `Unreachable`, or what the
        agent raised. If the `key` was used before, the agent starts nothing, and gives the earlier answer.
        Deprecated: `request` may be an operation's name, with the type of its `result` and its `args`.
        """
        if isinstance(request, str):
            advice = "give it a request of lucos.api.requests"
            warnings.warn(
                f"Client.call with a name is deprecated: {advice}", DeprecationWarning, stacklevel=2
            )
            with closing(_Connection(self.path, answer_timeout_s, self.site)) as connection:
                self._latest = connection
                return connection.ask_by_name(request, args, cast("type[T]", result), on_event, key)
        if args or result is not None:
            raise TypeError(f"call() got an unexpected argument {next(iter(args), 'result')!r}")
        opened = _connect(self.path, self._patience_s if self._latest else 0.0)
        with closing(_Connection(self.path, answer_timeout_s, self.site, opened)) as connection:
            self._latest = connection
            with self.checking_login():
                return connection.ask(request, on_event or Client.default_on_event, key)

    @contextmanager
    def transferring(self) -> Iterator[None]:
        """For a transfer of many calls: after the first, each waits for an unreachable remote cluster."""
        self._patience_s = OUTAGE_S
        try:
            yield
        finally:
            self._patience_s = 0.0

    @contextmanager
    def checking_login(self) -> Iterator[None]:
        """An agent closes the connections of an invalid login without a word. A new connection tells why."""
        try:
            yield
        except ConnectionLost as lost:
            if self.path.startswith(SCHEME):
                try:
                    with suppress(Unreachable):
                        _connect(self.path).close()
                except Refused as refusal:
                    raise ConnectionLost(f"{lost.message}: {refusal.message}", hint=refusal.hint) from None
            raise

    def hang_up(self) -> None:
        """Abort the latest call. A thread that waits for it gets `Unreachable`."""
        if self._latest is not None:
            with suppress(OSError):  # already closed
                self._latest.socket.shutdown(socket.SHUT_RDWR)

    def console(self, vm: str) -> tuple[socket.socket, bytes]:
        """Open a VM's console. Returns the socket, which the caller closes, and the bytes already read."""
        return self.stream(Console(vm), answer_timeout_s=ANSWER_TIMEOUT_S)[1:]

    def connect(self, vm: str, port: int) -> tuple[socket.socket, bytes]:
        """As `console`, for a TCP connection to a VM."""
        return self.stream(Connect(vm, port))[1:]

    def screen(self, vm: str) -> tuple[socket.socket, bytes]:
        """As `console`, for VNC."""
        return self.stream(Screen(vm))[1:]

    def stream(
        self,
        request: Request[T],
        *,
        on_event: OnEvent | None = None,
        answer_timeout_s: float | None = CONNECT_TIMEOUT_S,
    ) -> tuple[T, socket.socket, bytes]:
        """For a request that `carries_bytes`: its answer, the socket, and the bytes already read."""
        connection = self._latest = _Connection(self.path, answer_timeout_s, self.site)
        try:
            with self.checking_login():
                answer = connection.ask(request, on_event or Client.default_on_event)
        except BaseException:
            connection.close()
            raise
        connection.socket.settimeout(None)
        return answer, connection.socket, bytes(connection.lines.pending)


class _Connection:
    def __init__(
        self, path: str, timeout_s: Timeout, site: str = "", opened: socket.socket | None = None
    ) -> None:
        self._path, self._site = path, site
        self.operation_id = self.found_site = ""
        self.socket = opened or _connect(path)
        self._wants_heartbeat, self._has_heartbeat = timeout_s is msgspec.UNSET, False
        self.socket.settimeout(OUTAGE_S if timeout_s is msgspec.UNSET else timeout_s)
        self.lines = LineReader(self.socket)

    def close(self) -> None:
        self.socket.close()

    def ask(self, request: Request[T], on_event: OnEvent | None = None, key: str = "") -> T:
        return self.ask_by_name(request.op, request.args, request.result_type(), on_event, key)

    def ask_by_name(
        self, op: str, args: dict[str, Any], result: type[T], on_event: OnEvent | None, key: str
    ) -> T:
        addressed = op_at(self._site, op, Client.default_owner)
        envelope = {"v": API_VERSION, "op": addressed, "args": args, "key": key, "tell_id": True}
        try:
            line = encode_line(envelope | {"heartbeat": self._wants_heartbeat})
        except UnicodeEncodeError:
            hint = "set the terminal to UTF-8; luc cp copies binary data"
            raise InputError(f"an argument of {op} is not UTF-8 text", hint=hint) from None
        if len(line) > REQUEST_BYTES_MAX:
            sizes = f"{len(line) >> 20} MiB, and an agent takes {REQUEST_BYTES_MAX >> 20}"
            hint = "describe the VMs in several VEs, or with fewer rules"
            raise InputError(f"too large: what {op} sends has {sizes}", hint=hint)
        with self._explained(op):
            self.socket.sendall(line)
        while (answer := self._line(op)).ok is None:
            self._has_heartbeat |= answer == _Line()
            if answer.site and not (self._site or self.found_site):  # later lines are the other site's
                self.found_site = answer.site
                if Client.default_on_site:
                    Client.default_on_site(answer.site)
            if answer.operation:
                self.operation_id = op_at(self.found_site, answer.operation)
            if on_event and answer.item is not msgspec.UNSET:
                on_event(self._decoded(op, answer.item, Event))
        if not answer.ok:
            cause = cause_of(answer.error, op)
            if cause is ErrorKind.UNKNOWN_OPERATION:
                raise UnknownOperation(addressed, hint=_OLDER_AGENT)
            # This client sends only arguments that the agent of its own release knows.
            if cause is ErrorKind.UNKNOWN_ARGUMENT:
                raise UnknownArgument(f"the agent does not know this form of {op}", hint=_OLDER_AGENT)
            error = answer.error.error()
            error.cause = cause or error.cause
            raise error
        return self._decoded(op, answer.result, result)

    def _line(self, op: str) -> _Line:
        try:
            with self._explained(op):
                line = self._read_while_alive() if self._wants_heartbeat else self.lines.read()
        except (EOFError, LineTooLong):
            raise ConnectionLost(
                f"the agent at {self._path} ended the connection before it answered {op}",
                hint=self._hint("it may have just stopped: luc doctor says more"),
            ) from None
        return self._decoded(op, line, _Line)

    def _read_while_alive(self) -> bytes:
        self.socket.settimeout(ANSWER_TIMEOUT_S)
        with suppress(TimeoutError):
            return self.lines.read()
        if self._has_heartbeat:
            import logging  # too slow to import for each command

            text = "%s does not answer; waiting up to %g minutes"
            logging.getLogger("lucos.api").warning(text, self._site or self._path, OUTAGE_S / 60)
        elif self._is_hung():
            raise TimeoutError
        self.socket.settimeout(OUTAGE_S if self._has_heartbeat else None)
        return self.lines.read()

    def _is_hung(self) -> bool:
        """Agents of 0.4.0 work without heartbeats. A remote agent has just checked the token, so it runs."""
        if self.operation_id or self._path.startswith(SCHEME):
            return False
        try:
            Client(self._path, self._site).call(Ping(), answer_timeout_s=ANSWER_TIMEOUT_S)
        except LucError as error:
            return isinstance(error, Unreachable)
        return False

    def _hint(self, otherwise: str) -> str:
        name = self.operation_id
        return f"luc operation show {name}, on any host, shows its status" if name else otherwise

    @contextmanager
    def _explained(self, op: str) -> Iterator[None]:
        """Turn socket errors into `Unreachable`. Wrap only socket calls, not the handling of answers."""
        try:
            yield
        except TimeoutError:
            raise Unreachable(
                f"the agent at {self._path} did not answer {op} within {self.socket.gettimeout():g} s",
                hint=self._hint("luc events shows what it is doing"),
            ) from None
        except OSError as error:
            raise ConnectionLost(
                f"the agent at {self._path} ended: {error.strerror}", hint=self._hint("luc doctor says more")
            ) from None

    def _decoded(self, op: str, data: bytes | msgspec.Raw, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(data, type=kind)
        except msgspec.MsgspecError as error:
            raise OperationFailed(
                f"the answer to {op} is not of API version {API_VERSION}: {error}",
                hint="luc and the agent must be of one version: restart the agent",
            ) from None


def _connect(path: str, patience_s: float = 0.0) -> socket.socket:
    if path.startswith(SCHEME):
        from lucos.api.remote import open_remote, url_of

        if (login := read_login()) is None or login.url != url_of(path):
            raise Unreachable(f"you are not logged in to {path}", hint=f"luc login {path}")
        if not patience_s and abs(time.time() - login.listed_s) > SPARES_AGE_S:
            login = _with_spares(login)
        return open_remote(login, patience_s)
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(path)
    except OSError as error:
        connection.close()
        if ending := read_ending(path):
            raise Unreachable(f"the agent of this host ended: {ending.message}", hint=ending.hint) from None
        # A path too long for a socket address has no error number, only a message.
        reason = error.strerror or str(error)
        hint = {
            PermissionError: "run luc as root, or as a member of the socket's group",
            FileNotFoundError: "start one: luc agent --config /etc/luc/agent.toml, or luc lab up",
        }.get(type(error), "start it again: luc agent --config /etc/luc/agent.toml")
        raise Unreachable(f"no agent answers at {path}: {reason}", hint=hint) from None
    return connection


def _with_spares(login: SavedLogin) -> SavedLogin:
    """Refresh the hosts to which the login fails over. Without the registry, the known ones stay."""
    from lucos.api.remote import open_remote, url_of

    with closing(_Connection(login.url, ANSWER_TIMEOUT_S, opened=open_remote(login))) as connection:
        spares = login.spares
        with suppress(LucError):
            spares = tuple(url_of(host.url) for host in connection.ask(WebHosts())[:SPARES_MAX])
    update_login(login, spares=spares, listed_s=time.time())
    return saved if (saved := read_login()) and saved.url == login.url else login


def find_login() -> str:
    """The URL of the saved login if commands should use it, else "". Root on a host uses the local agent."""
    if chosen := os.environ.get("LUC_SOCKET"):
        return chosen if chosen.startswith(SCHEME) else ""
    if os.environ.get("LUC_LAB") or os.access(CONFIGURATION, os.R_OK) or os.access(DEFAULT_SOCKET, os.W_OK):
        return ""
    if (login := read_login()) is None:
        return ""
    if labs := _live_labs():
        raise Unreachable(
            f"you are logged in to {login.url}, and the lab {min(labs)} runs",
            hint=f"choose one: export LUC_SOCKET={login.url}, or export LUC_LAB={min(labs)}",
        )
    return login.url


def _live_labs() -> dict[str, str]:
    """The first socket that answers, of each lab."""
    root, pattern = LAB_SOCKETS
    live: dict[str, str] = {}
    for path in sorted(root.glob(pattern)):
        lab = path.relative_to(root).parts[0]
        if lab not in live and _answers(path):
            live[lab] = str(path)
    return live


def find_socket() -> str:
    """The agent to talk to: $LUC_SOCKET, `find_login`, this host's, or a live one of a lab ($LUC_LAB)."""
    if chosen := os.environ.get("LUC_SOCKET", "") or find_login():
        return chosen
    if DEFAULT_SOCKET.exists():
        return str(DEFAULT_SOCKET)
    live = _live_labs()
    if chosen := os.environ.get("LUC_LAB", ""):
        if chosen in live:
            return live[chosen]
        hint = f"luc lab up --name {chosen} starts it; these run: {', '.join(live) or 'none'}"
        raise Unreachable(f"the lab {chosen}, which LUC_LAB names, does not run", hint=hint)
    if len(live) == 1:
        return next(iter(live.values()))
    if live:
        raise Unreachable(
            f"several labs run ({', '.join(live)}) and none was chosen",
            hint=f"choose one: export LUC_LAB={next(iter(live))}",
        )
    if read_ending(str(DEFAULT_SOCKET)):
        return str(DEFAULT_SOCKET)
    if CONFIGURATION.exists():
        return _starting_agent()
    raise Unreachable(
        "no agent runs here",
        hint=(
            "luc cluster create creates a cluster on this host, luc cluster join joins one, and "
            "luc lab up starts a lab; luc login reaches a remote cluster, and --socket names "
            "another agent's socket"
        ),
    )


def _starting_agent() -> str:
    """The socket of this host's agent, which appears soon if systemd has just started it."""
    for _ in Attempts(0.1, START_S):
        if not _is_started():
            hint = "systemctl start luc-agent; luc doctor says more"
            raise Unreachable("the agent of this host is stopped", hint=hint)
        if DEFAULT_SOCKET.exists():
            return str(DEFAULT_SOCKET)
    hint = "if the host has just booted, try again; else journalctl -u luc-agent says more"
    raise Unreachable("the agent of this host does not answer", hint=hint)


def _is_started() -> bool:
    """Whether luc-agent is active, or has a start job that waits for other services during boot."""
    jobs = ["systemctl", "list-jobs", "--no-legend", "luc-agent.service"]
    try:
        if "start" in run_program(*jobs, check=False).stdout:
            return True
        return not run_program("systemctl", "is-active", "--quiet", "luc-agent", check=False).returncode
    except (EnvironmentMissing, OSError):
        return False


def _answers(path: Path) -> bool:
    try:
        _connect(str(path)).close()
    except Unreachable:
        return False
    return True
