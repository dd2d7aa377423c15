"""The agent's storage tasks: image checks, standby images and replica handover."""
