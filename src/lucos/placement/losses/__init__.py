"""Host failure analysis: whether VMs can fail over to the other hosts, and which migrations would help."""
