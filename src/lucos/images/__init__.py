"""Images as versioned disks: their store, lazy copies on hosts, and the servers that export them."""
