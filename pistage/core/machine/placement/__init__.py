"""Where tasks are: the agents of gangs, and attempts that have no place or are given back."""
