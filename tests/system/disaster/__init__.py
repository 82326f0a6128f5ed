"""Runs the real machines and drivers of the protocol in a simulated world with random failures.

``python -m tests.system.disaster SEED`` repeats one schedule and prints all its events.
"""
