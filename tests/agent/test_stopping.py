"""An agent that was told to stop ends in time, whatever its threads wait for."""

from __future__ import annotations

import subprocess
import sys

_STOP = """
import threading
from lucos.agent import main
main.STOPPING_S = 0.1
threading.Thread(target=threading.Event().wait, name="libvirt").start()
main._stop_in_time(3)
"""


def test_a_thread_that_waits_for_ever_does_not_hold_up_the_end() -> None:
    ended = subprocess.run([sys.executable, "-c", _STOP], capture_output=True, text=True, timeout=600)
    assert ended.returncode == 3
    assert "libvirt" in ended.stderr.partition("with these threads: ")[2]
