"""Routes of forges and repositories."""
