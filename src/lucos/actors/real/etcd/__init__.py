"""etcd: the Registry port on it, its client, and the administration of its members."""
