"""Whole VMs of other programs: OVA and OVF, VMware's .vmx, libvirt's XML and Proxmox VE's .conf."""
