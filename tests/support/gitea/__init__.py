"""A real Gitea on loopback for tests, with helpers to set it up as its administrator."""
