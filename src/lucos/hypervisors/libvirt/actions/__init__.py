"""What is done to a running VM: migration, checkpoints, hotplug and shutdown."""
