"""What a worker and its host tell each other about a run, beside the method's own messages.

A `StepReporter` collects the losses and timings that go to the host with each message, and the `Remarks` of the
training loop. `ReportedStatus` keeps what the host's answers say about the run.
"""
