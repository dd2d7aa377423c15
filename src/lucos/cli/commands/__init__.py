"""The commands of `luc`, by topic. `main` lists them."""
