"""An oracle over placement: a pipeline has the same result on one agent as with each task on a new, empty agent."""
