"""Live migration between autonomous sites: the hand-over of a VM's ownership."""
