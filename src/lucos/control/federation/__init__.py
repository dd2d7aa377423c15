"""The directory of autonomous sites, and calls between sites."""
