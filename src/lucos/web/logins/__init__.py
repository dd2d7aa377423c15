"""The routes below `/auth/`: logins by password and by OpenID Connect."""
