"""Where offbeat changes other libraries, or guesses what a script means.

    patches.py       the table of all attributes that it replaces for a whole process
    mixins.py        changes of single objects
    guesses/         what it infers from a script's behaviour

Whatever is here can break when a library changes. So each piece checks its target, and says if that is missing.
"""
