"""The agent's storage tasks: image sources and standby images."""
