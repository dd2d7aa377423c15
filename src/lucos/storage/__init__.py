"""A host's storage, assembled from images, disks and backups: the disk service and the image library."""
