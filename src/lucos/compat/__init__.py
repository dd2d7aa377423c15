"""Code that serves only earlier releases: moved names, old records and old peers."""
