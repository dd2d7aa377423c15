"""What an agent asks trackers and other agents, and the listings that it makes of the answers."""
