"""The routes that read and search output, live or not, as bytes, text, JSON lines or server-sent events."""
