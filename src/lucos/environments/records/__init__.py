"""What the registry holds of VEs: their records, locks, checkpoints and claims of disks."""
