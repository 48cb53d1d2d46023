"""Test splitting on the leader: `resolver` creates the jobs of tasks with `split`, each with its share of the files."""
