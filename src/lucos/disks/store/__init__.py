"""A host's part in the cluster's image store: serving chunks, repair and garbage collection."""
