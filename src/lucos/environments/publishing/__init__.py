"""Published ports: who owns each, and which host takes its connections."""
