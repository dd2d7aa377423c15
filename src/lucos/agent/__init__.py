"""One process per host: wires trackers to ports, and serves the API."""
