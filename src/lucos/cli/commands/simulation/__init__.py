"""Commands on labs, simulations and experiments."""
