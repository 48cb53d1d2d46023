"""Output on its way to the masters: masked, queued, and kept until it is acknowledged."""
