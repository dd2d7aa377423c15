"""The build backend: that of the web UI, plus the compiled core where it can be built."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

import web_ui_build

BUILD_CORE = Path(__file__).resolve().parents[1] / "src/lucos/disks/nbd/core/build.py"


def __getattr__(hook: str) -> Any:
    return getattr(web_ui_build, hook)


def build_wheel(wheel_directory: str, config_settings: Any = None, metadata_directory: Any = None) -> str:
    # Without the core, disks are served by the Python loop, and `luc doctor` says so.
    if sys.platform == "linux" and subprocess.run([sys.executable, BUILD_CORE]).returncode == 0:
        platform = {"--build-option": ["--plat-name", sysconfig.get_platform()]}
        config_settings = platform | (config_settings or {})
    return web_ui_build.build_wheel(wheel_directory, config_settings, metadata_directory)
