"""VE files: reading them, writing them, and comparing them with a VE that runs."""
