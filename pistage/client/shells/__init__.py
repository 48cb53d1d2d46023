"""The client side of debug shells (`pistage debug`).

`connection` sends and receives frames on a WebSocket, and masters and agents use it too. `session` builds on it to
offer a shell's input, output and exit code. See docs/internals/decisions/0029-debug-shells.md.
"""
