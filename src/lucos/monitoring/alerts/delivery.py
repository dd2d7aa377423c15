"""Sends one alert message by HTTP or SMTP; blocks. Error texts never contain a secret."""

from __future__ import annotations

import base64
import http.client
import smtplib
import socket
import ssl
import threading
from collections.abc import Sequence
from contextlib import closing, suppress
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import formatdate, make_msgid
from urllib.parse import unquote, urlsplit

from lucos.api.alerts import AlertRow, Mail
from lucos.common.connections import connection_with_deadline
from lucos.common.plain import one_line
from lucos.model.host_port import at_port
from lucos.monitoring.alerts import wording
from lucos.monitoring.alerts.receivers import Receiver
from lucos.monitoring.alerts.webhooks import post_for


class _Declined(Exception):
    pass


def deliver(receiver: Receiver, node: str, rows: Sequence[AlertRow], limit_s: float) -> str:
    """Send one message to a receiver. Returns an error text, or ""."""
    late = threading.Event()
    try:
        with connection_with_deadline(receiver.server, limit_s, late) as line:
            if receiver.mail:
                _mail(line, receiver, receiver.mail, node, rows)
            else:
                _post(line, receiver, node, rows)
    except Exception as error:
        slow = late.is_set() or isinstance(error, TimeoutError)
        why = f"no answer within {limit_s:g} s" if slow else _cause(error, receiver)
        return one_line(f"{at_port(*receiver.server)}: {why}")
    return ""


def _trust(receiver: Receiver) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=receiver.ca or None)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # hosts with Python 3.11 and 3.13 must agree
    return context


def _cause(error: Exception, receiver: Receiver) -> str:
    """Describe a delivery error, omitting server text that may echo the webhook URL or the password."""
    match error:
        case _Declined():
            return str(error)
        case ssl.SSLCertVerificationError():
            return f"its certificate is not trusted ({error.verify_message}); --ca-file names its CA"
        case ssl.SSLError():
            return f"TLS failed ({error.reason})"
        case smtplib.SMTPAuthenticationError():
            return f"it refuses the user or the password ({error.smtp_code})"
        case smtplib.SMTPRecipientsRefused():
            to, (code, words) = min(error.recipients.items())
            return f"it refuses {to}: {_reply(code, words, receiver)}"
        case smtplib.SMTPResponseException():
            return f"it answers {_reply(error.smtp_code, error.smtp_error, receiver)}"
        case smtplib.SMTPServerDisconnected() | http.client.RemoteDisconnected():
            return "it has closed the connection"
        case smtplib.SMTPException():
            return "it offers no login by PLAIN, LOGIN or CRAM-MD5"
        case http.client.HTTPException():
            return "its answer is not HTTP"
        case OSError(strerror=str(why)):
            return why
        case _:
            return type(error).__name__


def _reply(code: int, words: bytes | str, receiver: Receiver) -> str:
    text = words.decode(errors="replace") if isinstance(words, bytes) else words
    return f"{code} {text.replace(receiver.secret, '...') if receiver.secret else text}"[:200]


def _post(line: socket.socket, receiver: Receiver, node: str, rows: Sequence[AlertRow]) -> None:
    """POST to a webhook. Redirects are not followed: they would send alerts to an unconfigured server."""
    url, (host, port) = urlsplit(receiver.secret), receiver.server
    post = post_for(receiver.secret, node, rows)
    headers = {
        "Host": url.netloc.rpartition("@")[2],
        "Content-Type": "application/json",
        "User-Agent": post.user_agent,
    }
    if url.username is not None:
        login = unquote(f"{url.username}:{url.password or ''}").encode()
        headers["Authorization"] = f"Basic {base64.b64encode(login).decode()}"
    with closing(http.client.HTTPConnection(host, port)) as web:
        web.sock = _trust(receiver).wrap_socket(line, server_hostname=host) if url.scheme == "https" else line
        web.request("POST", post.target, post.body, headers)
        with web.getresponse() as answer:
            if not 200 <= answer.status < 300:
                phrase = http.client.responses.get(answer.status, "")
                raise _Declined(f"it answers {answer.status} {phrase}".strip())


def _letter(mail: Mail, node: str, rows: Sequence[AlertRow]) -> EmailMessage:
    letter, sender = EmailMessage(SMTP.clone(cte_type="7bit")), mail.sender or mail.to[0]
    # `email` would decode an encoded word, line breaks included.
    letter["Subject"] = wording.title(rows).replace("=?", "= ?")
    letter["From"] = f"LUC OS <{sender}>"
    letter["To"] = ", ".join(mail.to)
    letter["Date"] = formatdate(usegmt=True)
    letter["Message-ID"] = make_msgid(domain=sender.partition("@")[2])
    letter["Auto-Submitted"] = "auto-generated"
    letter.set_content(wording.body(rows, node))
    return letter


class _Smtp(smtplib.SMTP):
    """An SMTP client on an already connected socket."""

    def __init__(self, line: socket.socket, host: str) -> None:
        self._line, own = line, line.getsockname()[0]
        super().__init__(host, 1, f"[IPv6:{own}]" if ":" in own else f"[{own}]")

    def _get_socket(self, *_: object) -> socket.socket:
        return self._line


def _mail(line: socket.socket, receiver: Receiver, mail: Mail, node: str, rows: Sequence[AlertRow]) -> None:
    if mail.tls == "implicit":
        line = _trust(receiver).wrap_socket(line, server_hostname=mail.server)
    with line, closing(_Smtp(line, mail.server)) as smtp:
        if mail.tls == "starttls":
            smtp.ehlo_or_helo_if_needed()
            if not smtp.has_extn("starttls"):
                raise _Declined("it offers no STARTTLS; --tls none sends without")
            smtp.starttls(context=_trust(receiver))
        if mail.user:
            smtp.login(mail.user, receiver.secret)
        refused = smtp.send_message(_letter(mail, node, rows), mail.sender or mail.to[0], mail.to)
        with suppress(OSError):
            smtp.quit()
    # If some recipients got an alert, it is not resent. Only a test fails on a single refused address.
    if refused and not rows:
        raise smtplib.SMTPRecipientsRefused(refused)
