"""Forwards API requests to other autonomous sites, with the signature of the user."""
