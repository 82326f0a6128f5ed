"""What passes over a connection, and how the protocol's state machines see it. Nothing here does any I/O.

frames.py     the messages between the processes of a run
framing.py    the handshake that proves the run's token, the bytes of frames and payloads, and their decoder
form.py       how tensors become a payload, and back
events.py     the inputs and outputs of a state machine
progress.py   log lines about a long transfer
"""
