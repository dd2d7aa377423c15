"""Access control: users, tokens, OIDC, owners, quotas and the audit log."""
