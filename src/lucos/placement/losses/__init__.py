"""The loss of nodes: whether their VMs can start again on the others, and which moves would make it so."""
