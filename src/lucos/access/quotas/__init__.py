"""The quotas and usage of owners. `lucos.access.owners` enforces the quotas."""
