"""Hosts that have the same image read it from each other."""

from lucos.images.peer import Peer
from lucos.images.peers.peers import Peers, PeerSettings

__all__ = ["Peer", "PeerSettings", "Peers"]
