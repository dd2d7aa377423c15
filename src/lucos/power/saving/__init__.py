"""Power saving: switches idle hosts off, and wakes them when they are needed."""
