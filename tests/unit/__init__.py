"""Unit tests, which use no server, socket, thread, process, temporary file or sleep."""
