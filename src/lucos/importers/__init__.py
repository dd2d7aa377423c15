"""Imports VMs from other hypervisors: OVA and OVF, VMware's .vmx, libvirt's XML and Proxmox VE's .conf."""
