"""The administrator's rules for the whole LUC: the script, and what it asks of each host."""
