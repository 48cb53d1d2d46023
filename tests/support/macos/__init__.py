"""A simulation of macOS on Linux, for a `pistage` subprocess.

`site/sitecustomize.py` changes the interpreter, `linux_names` lists what it removes, and `laptop` starts commands in
a mount namespace whose files the container engine cannot see. The kernel and the file system remain those of Linux.
"""
