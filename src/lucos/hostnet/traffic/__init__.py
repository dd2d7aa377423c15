"""What a host measures of the connections that it carries for VMs."""
