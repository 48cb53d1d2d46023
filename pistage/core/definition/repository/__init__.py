"""What only a file of a repository has: the events that start it, `paths`, `checkout`, and other files as actions."""
