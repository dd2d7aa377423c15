"""Quick ways to a result, without proof: repair and local search."""
