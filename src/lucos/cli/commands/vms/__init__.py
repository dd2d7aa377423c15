"""Commands that show and change VMs, VEs and batch jobs."""
