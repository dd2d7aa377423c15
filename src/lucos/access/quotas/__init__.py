"""What owners may have and have used. `lucos.access.owners` holds requests to it."""
