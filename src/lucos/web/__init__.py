"""The HTTPS server, a child process of the agent. The agent checks all tokens and permissions."""
