"""What goes on inside guests: their agents, commands and boots."""
