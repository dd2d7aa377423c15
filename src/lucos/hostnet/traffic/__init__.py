"""Measures the VM traffic that passes through a host."""
