"""VEs that span autonomous sites. The agent that gets a command coordinates it with the user's signature."""
