"""A mirror's files on its host's drive, and their recovery after a crash."""
