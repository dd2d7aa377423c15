"""Commands wait for other work on their VMs, instead of failing."""
