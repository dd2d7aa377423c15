"""The checks of `luc doctor`, by topic."""
