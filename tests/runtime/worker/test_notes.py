"""Notes that a worker writes while its reply is due."""

import offbeat as ob
from offbeat.runtime.protocol.accounts.requests import ReadNote, WriteNote
from offbeat.runtime.protocol.config import RunConfig
from tests.support.runs import connect_worker


def test_a_note_that_keeps_an_earlier_text_gets_that_text_during_an_exchange(serve):
    method, problem = ob.AddedMoves(bits=2, seconds=1e-9, overlap=True), ob.tasks.Quadratic(d=400)
    run = serve(RunConfig(method, beat=0.05))
    worker = connect_worker(run.rendezvous(0), problem)
    worker.ask(WriteNote("data", "the first"))
    worker.step(*problem.grad(worker.x, 0, 0))
    assert worker.unanswered is not None
    assert worker.ask(WriteNote("best", "so far")).text == "so far"
    assert worker.unanswered is not None  # that one needs no answer
    assert worker.ask(WriteNote("data", "the second", keeps_earlier=True)).text == "the first"
    assert worker.ask(ReadNote("best")).text == "so far"
    worker.leave(True)
    run.join()
