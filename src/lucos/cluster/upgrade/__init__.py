"""`luc upgrade`: the package, the installer on each host, and the order in which hosts take it."""
