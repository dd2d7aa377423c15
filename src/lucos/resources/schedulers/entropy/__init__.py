"""Entropy: the centralised scheduler. One controller watches all hosts, and decides and acts for all."""

from lucos.resources.schedulers.entropy.tracker import Entropy, EntropySettings

__all__ = ["Entropy", "EntropySettings"]
