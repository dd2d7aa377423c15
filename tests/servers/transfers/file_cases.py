"""Long operations that carry a remote user's files to guests and jobs, and back."""

from store_cases import HTTPS_PORT, log_in
from waves import Command, wave

from lucos.api import requests
from sites import wait

USER = "h3"
SHRINK = 6
"""Guest agents are slow, so these files are smaller than disks by this factor, and their link is slower."""


@wave(hosts=3)
def files(luc):
    luc.create("h2")
    for host in ("h1", "h2"):
        luc.sh(host, """printf '[scheduler]\\nstrategy = "queue"\\n' >>/etc/luc/agent.toml""")
        luc.sh(host, "systemctl restart luc-agent")
    wait("both agents", lambda: luc.sh("h2", "luc job ls; luc host ls").count("alive") == 2)
    log_in(luc, USER)
    luc.run("desk", memory_mib=256)
    yield
    yield luc.throttle(0.4, (HTTPS_PORT,))


def _write(file, size_mib):
    """A shell line that prints the checksum of a new random file."""
    return f"dd if=/dev/urandom of={file} bs=1M count={size_mib // SHRINK} 2>/dev/null; {_md5(file)}"


def _md5(file):
    return f"$(command -v busybox) md5sum <{file}"


def _job(luc, name, line, more):
    job = f"[job]\nrun = '{line}'\ncpu_pct = 20\n{more}"
    return luc.describe(name, on=USER, memory_mib=256, more=job)


@files.case(requests.Exec)
def cp_to_a_guest(luc, size_mib):
    md5 = luc.sh(USER, _write("sent", size_mib)).strip()
    yield Command(USER, "cp sent desk:/run/sent")
    assert luc.in_guest("desk", _md5("/run/sent")) == md5


@files.case(requests.Exec)
def cp_from_a_guest(luc, size_mib):
    md5 = luc.in_guest("desk", _write("/run/made", size_mib))
    yield Command(USER, "cp desk:/run/made made")
    assert luc.sh(USER, _md5("made")).strip() == md5


@files.case(requests.Upload, requests.Submit)
def job_submit(luc, size_mib):
    md5 = luc.sh(USER, _write("input", size_mib)).strip()
    file = _job(luc, "reader", _md5("input"), 'input = ["input"]')
    yield Command(USER, f"job submit {file}")
    assert md5 in luc.sh(USER, "luc job wait reader; luc job log reader")


@files.case(requests.Download)
def job_results(luc, size_mib):
    file = _job(luc, "writer", _write("result", size_mib), 'results = ["result"]')
    log = luc.sh(USER, f"luc job submit {file}; luc job wait writer; luc job log writer")
    yield Command(USER, "job results writer -o out")
    assert luc.sh(USER, _md5("out/result")).strip() in log
