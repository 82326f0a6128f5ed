"""Scripts that are drawn from traits, ported to a `Replica` on a drawn path, and compared with their plain loop.

`draws` has the traits and paths, `script` the one script that has them all, and `checks` what must hold.
"""
