"""Alerts by webhook or mail. Only `courier` and `delivery` do IO."""
