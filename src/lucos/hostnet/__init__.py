"""What Linux does for the networks of VMs: bridges, VXLAN, DHCP, firewall and limits of traffic."""
