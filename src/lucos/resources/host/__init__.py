"""The host actor: it knows a host's VMs, admits new ones and carries out actions on them."""
