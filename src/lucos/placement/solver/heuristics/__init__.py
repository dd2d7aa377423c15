"""Fast placement heuristics without optimality proofs: repair and local search."""
