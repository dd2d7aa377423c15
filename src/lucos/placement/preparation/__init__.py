"""What is checked and changed in a problem before the solver gets it."""
