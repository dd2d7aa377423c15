"""Cluster management: certificates, joining and leaving, etcd members and upgrades."""
