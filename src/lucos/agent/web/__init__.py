"""The agent's side of the HTTPS API: the web process, logins, and requests from other sites."""
