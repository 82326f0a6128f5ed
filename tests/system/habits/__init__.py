"""Twin runs of drawn scripts. A script has some ordinary *habits*, and runs alone and with shared steps.

There is one rule: the result is the lone one within the mode's tolerance. No warning excuses a difference.
Helpers must also help, since a main worker that trains alone would keep that rule.

    habits.py   what a script may do, and the words that name each habit on the terminal
    script.py   the model and the data, which the habits change
    ways.py     the ways in: an own loop, accelerate, a Trainer and Lightning
    draws.py    the modes, and which script a seed stands for
    runs.py     the two runs of a script
    checks.py   the rule

To add a habit, write a subclass of `Habit` and list it in `HABITS`.
"""
