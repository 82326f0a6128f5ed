"""Predicts from the trace of one run how fast other runs would be on the same machines.

`fit` builds a model of the recorded cluster, `predict` simulates another method or number of workers on it, and
`advise` ranks methods by these predictions. A *record* is the trace of the run from which they start.
"""

from .advice import Advice, advise
from .fit import Fit, fit
from .model import KINDS, Prediction, calibrated, cluster_of, predict

__all__ = ["KINDS", "Advice", "Fit", "Prediction", "advise", "calibrated", "cluster_of", "fit", "predict"]
