"""The networks of VEs that span cells."""
