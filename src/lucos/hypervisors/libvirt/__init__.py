"""The Hypervisor port over libvirt and QEMU."""
