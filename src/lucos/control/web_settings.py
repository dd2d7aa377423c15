"""The record of the HTTPS API's settings."""

from __future__ import annotations

from lucos.api.web import WebSettings
from lucos.registry.table import OnSplit, Table

SETTINGS = Table("web/settings", WebSettings, on_split=OnSplit.COPY)
