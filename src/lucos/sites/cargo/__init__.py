"""The data that follows a VE to another site."""
