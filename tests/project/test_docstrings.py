"""The public functions and classes say what their arguments are, and have an example that runs."""

import dataclasses
import doctest
import inspect

import docstring_parser
import pytest
import torch

import offbeat as ob

PUBLIC = {name: value for name in ob.__all__ if callable(value := getattr(ob, name))}
BASES = {ob.Problem, ob.GossipMethod, ob.AveragingGossipMethod, ob.OuterMethod}
"""Classes that are of use only as bases, although they are not abstract."""
USABLE = [
    name
    for name, value in PUBLIC.items()
    if not (inspect.isabstract(value) or value in BASES or BaseException in getattr(value, "__mro__", ()))
]


@pytest.mark.parametrize("name", USABLE)
def test_the_example_gives_its_output(name: str) -> None:
    example = doctest.DocTestParser().get_doctest(PUBLIC[name].__doc__, {"ob": ob, "torch": torch}, name, None, 0)
    report = list[str]()
    doctest.DocTestRunner(verbose=False).run(example, out=report.append)
    assert any(statement.want for statement in example.examples), f"{name} has no example with an output"
    assert not report, "".join(report)


@pytest.mark.parametrize("name", USABLE)
def test_each_argument_is_described(name: str) -> None:
    """Under ``Args:``, or by the docstring of its field."""
    value = PUBLIC[name]
    function = vars(value).get("__new__", value.__init__) if inspect.isclass(value) else value
    if dataclasses.is_dataclass(value):
        arguments = {field.name for field in dataclasses.fields(value)}
    else:
        arguments = {*getattr(value, "_fields", ())} or {*inspect.signature(inspect.unwrap(function)).parameters}
    owners = [owner for owner in getattr(value, "__mro__", [value]) if owner.__module__.startswith("offbeat.")]
    described = {param.arg_name for owner in owners for param in docstring_parser.parse_from_object(owner).params}
    assert arguments - {"self", "cls"} <= described
