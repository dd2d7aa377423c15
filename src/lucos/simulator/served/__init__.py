"""A simulation behind the real HTTPS server and the page: `luc sim run --web`."""
