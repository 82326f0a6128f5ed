import offbeat as ob


def methods_for(workers):
    """The names of the methods that run with this many ``workers`` at their defaults."""

    def runs(kind):
        try:
            kind().check(workers)
        except TypeError, ValueError:
            return False
        return True

    return [kind.name for kind in ob.methods.all_methods() if runs(kind)]
