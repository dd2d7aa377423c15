"""One VE file on many sites, changed in waves."""
