"""Asks the kernel about this host's IP addresses."""

import errno
import socket


def is_own_address(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as trial:
            trial.bind((address, 0))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True


def source_address(target: str) -> str:
    """The address from which this host connects to `target`; "" without a route. Sends nothing."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in target else socket.AF_INET, socket.SOCK_DGRAM) as trial:
            trial.connect((target, 1))
            return str(trial.getsockname()[0])
    except OSError:
        return ""
