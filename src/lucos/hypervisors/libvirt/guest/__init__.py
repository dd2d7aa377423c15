"""Guest agent access and boot diagnosis for libvirt domains."""
