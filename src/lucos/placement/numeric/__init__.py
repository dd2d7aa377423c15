"""A problem in numbers: arrays and integer amounts."""
