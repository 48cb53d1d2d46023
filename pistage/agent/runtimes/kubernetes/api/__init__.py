"""The client of the API server: how it is reached, requests, and the watch on pods."""
