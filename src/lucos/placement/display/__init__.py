"""Displays plans as text explanations and as charts."""
