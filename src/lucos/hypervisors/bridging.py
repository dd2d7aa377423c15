"""Agents of earlier releases that still run start `lucos.hostnet.lan_bridges` by this name."""

from lucos.hostnet.lan_bridges import main

if __name__ == "__main__":
    main()
