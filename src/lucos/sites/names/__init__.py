"""Finds the autonomous site of the VE, VM or data disk that a request names."""
