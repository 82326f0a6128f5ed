"""`extend`: overrides methods of one object of another library, such as a script's trainer."""

import sys


def extend[T](instance: T, mixin: type) -> T:
    """Put the class ``mixin`` before that of ``instance``, unless it is there, as ``fully_shard`` does with a module.

    Each name in the mixin must override one of that class, unless it is listed in the mixin's ``__added__``. Otherwise this
    raises ``ValueError``: a method that the library has renamed would never be called, and nothing would show it.

    For the type checker, a mixin derives from the library's class, so that its calls of ``super()`` are checked.
    """
    kind = type(instance)
    if issubclass(kind, mixin):
        return instance
    own = vars(mixin).get("__added__", ())
    if missing := [name for name in vars(mixin) if not (name.startswith("__") or name in own or hasattr(kind, name))]:
        packages = [base.__module__.split(".")[0] for base in kind.__mro__]
        package = [name for name in packages if name not in ("builtins", "abc")][-1]
        version = getattr(sys.modules[package], "__version__", "of this version")
        raise ValueError(
            f"{kind.__name__} of {package} {version} has no {', '.join(missing)}, which offbeat overrides: update "
            f"offbeat, or install the version of {package} that its constraints.txt names"
        )
    instance.__class__ = type(kind.__name__, (mixin, kind), {"__module__": kind.__module__})
    return instance
