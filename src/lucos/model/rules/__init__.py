"""The administrator's cluster-wide rules: the script, and its effect on each host."""
