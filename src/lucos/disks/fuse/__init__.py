"""Images as files, through FUSE."""
