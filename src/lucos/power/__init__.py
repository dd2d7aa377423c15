"""Power control: switches hosts off and on."""
