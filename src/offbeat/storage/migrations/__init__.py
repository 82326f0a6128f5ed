"""The only code that knows earlier formats. All other code sees the present ones.

Each kind of file has a module. Its ``upgrade_N`` takes the content of format N and returns that of format N + 1, without
I/O and without changing its argument. A reader calls ``upgraded``, which runs the chain. No stored file is rewritten.

Three readers of old data need live objects, and so are elsewhere: `Numbered` needs the length of a loader, `WordSum` a
worker's tensors, and the integrations read their libraries' own checkpoints.
"""
