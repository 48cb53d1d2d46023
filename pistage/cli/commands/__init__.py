"""One module per family of verbs, imported when one of them is called."""
