"""The cluster of scripts/services/kubernetes, and what tests do with it."""
