"""Command lines for Windows guests, in Windows PowerShell 5.1."""

from __future__ import annotations

import re
import shlex
from base64 import b64encode
from contextlib import suppress

from lucos.common.errors import InputError

PROGRAM = "powershell.exe"
# Windows takes 32,767 characters for a program and its arguments.
_ENCODED_MAX = 32_000
# The guest cuts the output, as libvirt drops an agent whose answer is too long. Writing bytes avoids the
# console's code page. In version 5.1, a program that writes to standard error counts as failed.
_WRAPPER = """\
$ProgressPreference = 'SilentlyContinue'
$lucTo = [Console]::OpenStandardOutput(), [Console]::OpenStandardError()
$lucRoom = @ROOM@, @ROOM@
function Send-Luc($to, $text) {
  if ($lucRoom[$to] -le 0) { return }
  $bytes = [Text.Encoding]::UTF8.GetBytes("$text`n")
  $lucTo[$to].Write($bytes, 0, [Math]::Min($bytes.Length, $lucRoom[$to]))
  $lucRoom[$to] -= $bytes.Length
}
$global:lucOk = $true
try {
  & ([scriptblock]::Create(@LINE@ + "`n" + '$global:lucOk = $?')) *>&1 |
    ForEach-Object { if ($_ -is [Management.Automation.ErrorRecord]) { Send-Luc 1 $_ } else { $_ } } |
    Out-String -Stream -Width 200 | ForEach-Object { Send-Luc 0 $_ }
} catch {
  Send-Luc 1 $_
  if ($_.Exception -is [Management.Automation.CommandNotFoundException]) { exit 127 }
  exit 1
}
if ($global:lucOk) { exit 0 }
if ($LASTEXITCODE) { exit $LASTEXITCODE }
exit [int]($Error[0].FullyQualifiedErrorId -notlike 'NativeCommandError*')
"""


def quote(text: str) -> str:
    """A literal string. PowerShell takes typographic quotes for quotes, too."""
    return "'" + re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", text) + "'"


def from_words(line: str) -> str:
    """Requote a line that `shlex.join` made of several words. Return any other as it is."""
    with suppress(ValueError):
        if len(words := shlex.split(line)) > 1 and shlex.join(words) == line and "'" in line:
            return " ".join(("&", *(word if shlex.quote(word) == word else quote(word) for word in words)))
    return line


def arguments(line: str, stream_bytes_max: int) -> list[str]:
    """The arguments of `PROGRAM` that run the line, and cut each stream of its output at that size."""
    script = _WRAPPER.replace("@ROOM@", str(stream_bytes_max)).replace("@LINE@", quote(line))
    encoded = b64encode(script.encode("utf-16-le")).decode()
    if len(encoded) > _ENCODED_MAX:
        raise InputError(
            "a command for Windows has 10 KiB at most", hint="luc cp copies a script to the guest"
        )
    return ["-NoProfile", "-NonInteractive", "-ExecutionPolicy", "Bypass", "-EncodedCommand", encoded]
