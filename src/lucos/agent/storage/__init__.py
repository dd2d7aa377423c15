"""What the agent itself does about images and replicas."""
