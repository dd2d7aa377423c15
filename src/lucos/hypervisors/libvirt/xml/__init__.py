"""The XML of domains: how it is built from a `VmSpec`, and changed."""
