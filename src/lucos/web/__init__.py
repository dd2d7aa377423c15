"""The HTTPS server, a process that the agent starts. It decides no right: the agent checks each token."""
