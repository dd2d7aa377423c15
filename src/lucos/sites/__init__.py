"""Autonomous sites. A cell is a group of hosts with its own registry and CA; users see only its sites."""
