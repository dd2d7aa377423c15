"""Starts the disk service; its one argument is `ServiceSettings` as JSON."""

from lucos.storage.daemon import main

if __name__ == "__main__":
    main()
