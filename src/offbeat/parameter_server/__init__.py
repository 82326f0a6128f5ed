"""The mode with a parameter server: a worker sends a gradient or an update, and the server replies with the model.

DANA, Gap-Aware and the other asynchronous methods run in this mode. `whole_steps` and `shared_steps` build on it.

    worker.py       `Worker` runs the method's loop in a worker's process
    exchange.py     carries its messages to one or several servers, and the replies back
    server.py       the server's state machine, which serves one message at a time
    screen.py       decides which updates the server refuses
    clocked.py      the worker of the automatic mode, and the interface of its engines
    standalone.py   a server inside its only worker, for a script without a launcher

One gradient of DANA takes this way:

1. The script calls ``loss.backward()`` and `Replica.step`. The replica presents the gradients of all parameters as one
   vector in `Stepper._give_gradient`, and `Stepper._advance` passes it to `Worker.step`.
2. The worker sends it into the method's loop, a generator of `core.loops` that was waiting at a `Gradient` request. The
   loop calls the method's ``local`` and ``push``, and yields an `Ask` with the message. For `DanaZero` that is the
   gradient itself. `DanaSlim` first applies the worker's own momentum, but with a script's optimizer it runs as
   `DanaZero`.
3. `Worker._answer` passes the message to `RemoteServer.push`, which sends two frames: a `Progress` with the loss and
   the minibatches that were used, and a `Push` with the vector and a request for the next minibatches. The worker then
   waits in `RemoteServer.reply`.
4. In the host's process, `ServerMode._on_push` checks the `Push`, and `core.server.ParameterServer.visit` calls
   the method's ``serve``. That updates the model and returns the reply: for DANA, its estimate of where the model will
   be when this worker's next gradient arrives. The host records the step, and sends a `Reply` with new leases.
5. `RemoteServer.reply` unpacks it, and `Worker.commit` records that the run has the step. The loop gets the reply as
   the answer to its `Ask`, calls the method's ``pull``, and yields the next `Gradient` request.
6. `Worker.step` returns. The replica loads the parameters of that request, `Driver.x`, into the script's model. The
   reply for a large model may have been written there directly as it arrived.

No worker waits for another one in this. If the connection is lost on the way, `Worker.rejoin` starts again from the
server's current model.
"""
