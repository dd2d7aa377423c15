"""The agent's side of the HTTPS API: it runs the server, checks tokens, and keeps the audit trail."""
