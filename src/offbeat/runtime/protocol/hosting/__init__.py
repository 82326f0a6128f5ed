"""The parts of a `HostState`. Like it, they do no I/O.

mode.py                  the interface of a run's mode, and the accounts and connections that all parts share
sessions.py              the state of each connection, and the frames that are due in each state
admission.py             whether a process has the run's method and model, and how much memory those need
join_handler.py          the way from `Hello` to taking part
state_transfers.py       frozen parameters and buffers
records.py               counts, trace entries and notices; the checks at the end of a run
calls.py                 relayed connections between peers
save_schedule.py         when to save
checkpoint_transport.py  when to send guests a part of a checkpoint
"""
