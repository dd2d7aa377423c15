"""The screens of VMs: VNC's protocol, pictures, and the text in them."""
