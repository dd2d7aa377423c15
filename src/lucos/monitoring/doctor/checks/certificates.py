"""Checks of this host's configuration and certificates."""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from lucos.api.answers import Finding
from lucos.cluster.authorities import Authorities, read_authorities
from lucos.cluster.pki import LOW_DAYS, read_keyring
from lucos.control.config import AgentConfig, Identity, Security
from lucos.hosts.address_change import check_addresses, read_change
from lucos.model.host_port import is_address
from lucos.monitoring.doctor.findings import error, ok, warning


def check_configuration(config: AgentConfig) -> list[Finding]:
    """Check that this host has its configured addresses. The file has been parsed already."""
    check_addresses(config)
    me = config.agent
    if change := read_change(config):
        fix = "give this host its new addresses; journalctl -u luc-readdress; or luc host readdress --cancel"
        return [warning(f"{me.node} at {me.listen} waits to switch to {change.listen}", fix)]
    return [ok(f"{me.node} at {me.listen}")]


class CertificateInfo(NamedTuple):
    """A certificate's names and validity, and whether the CA has signed it."""

    names: Sequence[str]
    begins: datetime.datetime
    ends: datetime.datetime
    signed: bool


def check_certificates(me: Identity, security: Security) -> list[Finding]:
    certificates = []
    for file in (security.ca, security.certificate):
        try:
            certificates.append(x509.load_pem_x509_certificate(Path(file).read_bytes()))
        except OSError as failure:
            return [_unreadable(file, failure)]
        except ValueError:
            return [error(f"{file} is not a certificate", "luc cluster join gives this host a new one")]
    for file in (security.key, security.keyring):
        try:
            Path(file).read_bytes()
        except OSError as failure:
            return [_unreadable(file, failure)]
    read_keyring(Path(security.keyring))
    papers = _certificate_info(read_authorities(security.ca), certificates[1])
    return judge_certificates(me, papers, datetime.datetime.now(datetime.UTC))


def _unreadable(file: str, failure: OSError) -> Finding:
    if isinstance(failure, PermissionError):
        return warning(f"only root can read {file}", "sudo luc doctor")
    return error(f"cannot read {file}: {failure.strerror}", "luc cluster join gives this host new ones")


def _certificate_info(authorities: Authorities, mine: x509.Certificate) -> CertificateInfo:
    try:
        names = mine.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        findings = [
            *names.get_values_for_type(x509.DNSName),
            *map(str, names.get_values_for_type(x509.IPAddress)),
        ]
    except x509.ExtensionNotFound:
        findings = []
    signer = authorities.signer_of(mine)
    authority = authorities.certificates[signer or authorities.used]
    ends = min(mine.not_valid_after_utc, authority.not_valid_after_utc)
    return CertificateInfo(findings, mine.not_valid_before_utc, ends, bool(signer))


def judge_certificates(me: Identity, papers: CertificateInfo, now: datetime.datetime) -> list[Finding]:
    renew = "luc cluster invite on another host, then luc cluster join here, gives this host a new one"
    days = (papers.ends - now).days
    if not papers.signed:
        return [error("the CA of this cluster did not sign this host's certificate", renew)]
    if now < papers.begins:
        since = f"{papers.begins:%Y-%m-%d %H:%M} UTC"
        return [error(f"this host's certificate is valid from {since} on: the clock is wrong", "timedatectl")]
    if now >= papers.ends:
        return [error(f"expired on {papers.ends:%Y-%m-%d}", renew)]
    if me.node not in papers.names:
        names = ", ".join(papers.names) or "nobody"
        return [error(f"the certificate is for {names}, not for {me.node}", renew)]
    certified = [ip_address(name) for name in papers.names if is_address(name)]
    if certified and is_address(me.listen) and ip_address(me.listen) not in certified:
        return [error(f"the certificate is not valid for {me.listen}", f"luc host readdress {me.listen}")]
    if days < LOW_DAYS:
        return [warning(f"expires in {days} days", renew)]
    return [ok(f"valid until {papers.ends:%Y-%m-%d}, for {', '.join(papers.names)}")]
