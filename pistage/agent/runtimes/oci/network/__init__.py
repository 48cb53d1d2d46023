"""The networks of containers: addresses, who reaches whom, names, and the way out."""
