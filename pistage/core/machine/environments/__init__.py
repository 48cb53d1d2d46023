"""What the rest of the state machine needs of environments. Their commands are in `repositories`."""
