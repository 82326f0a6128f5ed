"""The one place through which offbeat changes the behaviour of other libraries: see `patches`.

Any such change can break when a library changes. So each checks its target, and tells the user if that is missing.
"""
