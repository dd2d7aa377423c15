"""The table of the API's operations, and the handlers for VEs, VMs, hosts and storage."""
