"""The parts of the membership actor: probes, suspicions, gossip and the table of members."""
