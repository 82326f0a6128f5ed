"""What passes over a connection, and how the protocol's state machines see it. Nothing here does any I/O.

handshake.py  the first bytes, by which both ends prove that they know the run's token
frames.py     the messages between the processes of a run
framing.py    the bytes of a frame and of its payload, and their decoder
form.py       how tensors become a payload, and back
events.py     the inputs and outputs of a state machine
progress.py   log lines about a long transfer
"""
