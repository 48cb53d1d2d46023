"""Where tasks are: the agents of gangs, one-task agents, and attempts that are given back."""
