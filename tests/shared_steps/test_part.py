"""How a script drives the loop of its role, and what each of its passes gets."""

import threading
from collections import defaultdict, namedtuple
from dataclasses import dataclass
from types import SimpleNamespace

import numpy
import pytest
import torch

from offbeat.core.tree import copy_of
from offbeat.runtime.protocol.accounts.jobs import HelperJob, JobExtent
from offbeat.runtime.protocol.accounts.minibatches import Lease
from offbeat.shared_steps.plan import JobCourse
from offbeat.shared_steps.script.job import passes_of
from offbeat.shared_steps.script.micro_batches import MicroBatches, MicroPass, StepPart, whole_step

pytestmark = pytest.mark.quick
Pair = namedtuple("Pair", "x marks")


def step_of(loop):
    part = StepPart.first_of(loop)
    return MicroBatches(part.micro_batches, part)


def test_a_script_that_changes_its_input_gets_the_loaders_data_in_each_pass():
    batch = {"x": torch.full((2,), 255.0), "labels": 1}

    def loop():
        yield StepPart([batch], is_shared=True)
        yield from (MicroPass(0, has_queued=not counts, counts=counts) for counts in (False, False, True))
        yield None

    seen = [(each.pop("labels"), each["x"].div_(255).tolist(), each is batch) for each in step_of(loop())]
    assert seen == [(1, [1, 1], False), (1, [1, 1], False), (1, [1, 1], True)]


@dataclass
class Batch:
    x: torch.Tensor


def test_a_copy_of_a_slice_has_only_its_own_elements():
    data = torch.zeros(1000, 4)
    (copied,) = copy_of([Batch(data[:2])])
    copied.x.add_(1)
    assert copied.x.untyped_storage().nbytes() == 32
    assert not data.any()


def test_an_object_that_cannot_be_copied_is_shared():
    batch = {"x": torch.zeros(2), "lock": threading.Lock()}
    copied = copy_of(batch)
    copied.pop("x").add_(1)
    assert copied["lock"] is batch["lock"]
    assert not batch["x"].any()


class Attributes(dict):
    __getattr__ = dict.__getitem__


def refuse(*_):
    raise SystemExit("the copy has run the script's code")


class Wary:
    __slots__ = ("__dict__", "slot")
    __getattribute__ = __setattr__ = __deepcopy__ = __copy__ = __reduce_ex__ = __iter__ = refuse


class WaryList(list):
    __init__ = __iter__ = append = extend = refuse


class WaryTensor(torch.Tensor):
    __torch_function__ = classmethod(refuse)


def test_a_copy_calls_no_code_of_the_scripts_classes():
    wary, listed, x = object.__new__(Wary), list.__new__(WaryList), torch.zeros(2)
    object.__setattr__(wary, "slot", x), object.__setattr__(wary, "itself", wary), list.append(listed, x)
    batch = Attributes(wary=wary, listed=listed, marked=x.as_subclass(WaryTensor), array=numpy.zeros(2))
    batch |= {"counts": defaultdict(list, a=[1]), "pair": Pair(x, {1}), "plain": SimpleNamespace(x=x)}
    copied = copy_of(batch)
    own = object.__getattribute__(copied.wary, "slot").add_(1)
    assert own is copied.listed[0] is copied.pair.x is copied.plain.x
    assert object.__getattribute__(copied.wary, "itself") is copied.wary
    assert not x.any()
    assert all(type(copied[key]) is type(each) and copied[key] is not each for key, each in batch.items())
    copied.counts["a"].append(2), copied.counts["b"].append(3), copied.pair.marks.add(2)
    assert (batch.counts, batch.pair.marks) == ({"a": [1]}, {1})


@pytest.mark.parametrize(
    ("preludes", "parts", "expected"),
    [
        ([], 1, "3 +4"),
        ([[3], [3]], 1, "3-. 3-. 3 +4"),
        ([[3, 4]], 1, "3- +4-. 3 +4"),
        ([[4]], 2, "8- 9-. 6 7 +8 +9"),
    ],
)
def test_each_micro_batch_of_a_job_counts_once_after_its_preludes(preludes, parts, expected):
    job, course = HelperJob(1, Lease(0, 0, 0), 1, [3], parts=parts), JobCourse(JobExtent([3], is_open=True))
    passes = list(passes_of(job, preludes, [], lambda: course, lambda done: course.extend(JobExtent([3, 4]))))
    marked = (f"{'+' * each.follows}{each.own}{'-' * (not each.counts)}{'.' * each.ends_prelude}" for each in passes)
    assert " ".join(marked) == expected
    assert [each.has_queued for each in passes] == [True] * (len(passes) - 1) + [False]


def test_a_whole_step_can_be_computed_after_the_script_has_asked_for_the_next():
    step = step_of(whole_step([1, 2]))
    step.part.close()
    assert list(step) == [1, 2]


def test_a_step_whose_loop_has_failed_never_counts_as_complete():
    def loop():
        yield StepPart([1], is_shared=True)
        raise MemoryError

    part = step_of(loop()).part
    with pytest.raises(MemoryError):
        part.next()
    with pytest.raises(RuntimeError, match="gradient is incomplete"):
        part.next()
    assert not part.has_ended
