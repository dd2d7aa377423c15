"""The list of controllers."""
