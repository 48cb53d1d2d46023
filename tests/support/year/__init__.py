"""A team's cluster whose clock can move by years, with a Git provider whose tokens and certificates expire."""
