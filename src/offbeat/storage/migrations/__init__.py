"""The only code that knows earlier formats. All other code sees the present ones.

Each kind of file has a module. Its ``upgrade_N`` takes the content of format N and returns that of format N + 1, without
I/O and without changing its argument. A reader calls ``upgraded``, which runs the chain. No stored file is rewritten.
"""
