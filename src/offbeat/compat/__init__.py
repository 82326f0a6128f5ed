"""Where offbeat changes other libraries.

    patches.py       the table of all attributes that it replaces for a whole process
    mixins.py        changes of single objects

Whatever is here can break when a library changes. So each piece checks its target, and says if that is missing.
"""
