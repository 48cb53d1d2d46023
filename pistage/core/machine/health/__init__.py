"""Whether pipelines are passing or failing, as far as the state machine must know."""
