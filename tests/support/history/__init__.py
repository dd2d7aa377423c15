"""One seeded history of the agent's operations. docs/reference/invariants.md describes it."""
