"""The search for a plan: a first one by repair, better ones by exact models, and the order of its actions."""
