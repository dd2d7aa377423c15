"""The rule `near`: VMs move to the site of their users, of an address, or to a named site."""
