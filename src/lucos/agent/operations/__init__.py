"""The operations that combine features."""
