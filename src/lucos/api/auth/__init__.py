"""Code for the `/auth/` routes that the server, the agent and `luc` share."""
