"""The models of request bodies, in a module for each subject. The client does not import them."""
