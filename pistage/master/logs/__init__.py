"""The output of steps: stored, indexed, replicated, compressed, repaired, archived and dropped."""
