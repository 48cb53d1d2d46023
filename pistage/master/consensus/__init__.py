"""The group of masters: the replica of the state, the driver of the Raft core, links to other masters, membership."""
