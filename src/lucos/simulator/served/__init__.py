"""A simulation behind the real HTTPS server and web UI: `luc sim run --web`."""
