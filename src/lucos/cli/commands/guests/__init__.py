"""Commands that reach into guests."""
