"""What is done to a VE, step by step: one module for each command or occasion."""
