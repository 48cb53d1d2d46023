"""What the state knows of scheduled times beyond the history of a schedule: their results, and backfills."""
