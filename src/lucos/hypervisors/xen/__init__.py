"""A program for the driver `command` that runs paravirtual guests by Xen's `xl`."""
