"""The program `git`, as masters, agents and the command line run it."""
