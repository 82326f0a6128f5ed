"""The search for other libraries' objects."""

import sys

from offbeat.replica.script_objects import instances


class Sought:
    pass


class Derived(Sought):
    pass


def test_objects_of_a_class_and_its_subclasses_are_found():
    objects = {Sought(), Derived()}
    assert set(instances(__name__, "Sought")) == objects
    assert instances("not imported", "Sought") == []


def test_the_search_holds_no_other_object():
    """Python cannot finish a tuple that something else refers to, so another thread would get a SystemError."""
    other = ([],)
    counts = set()

    def count(*_):
        counts.add(sys.getrefcount(other))

    sys.setprofile(count)
    try:
        instances(__name__, "Sought")
    finally:
        sys.setprofile(None)
    assert len(counts) == 1
