"""What happens to a simulated LUC: loads, users, owners and faults."""
