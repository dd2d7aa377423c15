"""Data for the web UI: one cluster survey shared by all clients, and the load history."""
