"""The administrator's rules for the whole LUC: how they change, and how hosts and VEs follow them."""
