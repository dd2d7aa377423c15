"""The record of the HTTPS API's settings."""

from __future__ import annotations

from lucos.api.web import WebSettings
from lucos.registry.table import Table

SETTINGS = Table("web/settings", WebSettings)
