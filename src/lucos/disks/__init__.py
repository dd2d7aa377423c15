"""The disks of running guests: local copies, replicas, NBD exports and live migration."""
