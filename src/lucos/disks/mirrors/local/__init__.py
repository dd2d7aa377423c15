"""A mirror's files on its host's drive, and what a crash leaves of them."""
