"""The workload of a simulated cluster: loads, users, owners and faults."""
