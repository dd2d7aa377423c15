"""Copies between the image stores of autonomous sites: pulled images, and VEs kept against a site loss."""
