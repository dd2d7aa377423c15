"""The cluster database: typed tables, compare-and-swap updates and leases. Sans-IO, except `renewal`."""
