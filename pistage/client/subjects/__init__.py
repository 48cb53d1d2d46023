"""The methods of the client, a class for each subject."""
