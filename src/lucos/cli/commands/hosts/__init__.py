"""Commands on hosts: set them up, drain, examine and repair them."""
