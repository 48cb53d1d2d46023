"""The cluster of scripts/kubernetes, and what tests do with it."""
