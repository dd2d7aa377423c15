"""What owners may have and have used. `lucos.agent.operations.owners` holds requests to it."""
