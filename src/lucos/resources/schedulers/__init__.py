"""The schedulers, listed by name in `strategies`. The rest of `resources` carries out their orders."""
