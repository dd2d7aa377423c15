"""Cluster-wide placement rules: how they change, and how changes reach hosts and VEs."""
