"""Whether pipelines are passing or failing, and how long attempts take, as far as the state machine must know."""
