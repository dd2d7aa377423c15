"""Linux host networking for VMs: bridges, VXLAN, DHCP, firewall and traffic limits."""
