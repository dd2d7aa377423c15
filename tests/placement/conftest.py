"""Lets the tests in the folders below import the exhaustive reference and the random problems."""
