"""Work on a whole store: garbage collection, verification, repair, and measuring its use."""
