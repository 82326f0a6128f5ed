"""The modules that the documents import from."""

from offbeat.core.schedule import Rate, rate
from offbeat.names import read
from offbeat.report import page
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.trace import Evaluation

print(*(value.__name__ for value in (rate, read, page, Rendezvous, Evaluation)), Rate is not None)
