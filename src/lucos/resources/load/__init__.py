"""The load of VMs: their demand, its forecast, and the violations that follow from it."""
