"""Live migration between cells, by the rules of `actors.crossing`.

libvirt's own migration gives the source full access to the target's libvirtd, and resumes a guest by itself.
So the target starts QEMU from its own domain XML, and only QEMU's migration stream crosses.
"""
