"""What the server, the agent and `luc` share of the routes below `/auth/`."""
