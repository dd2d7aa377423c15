"""Replicas: second mirrors of a disk on other hosts, which outlive its host or take it over in a move."""
