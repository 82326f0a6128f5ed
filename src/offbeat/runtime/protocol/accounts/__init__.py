"""The accounts of a run: which machines take part, who has which minibatch, what is done, and when the run is complete.

Workers read and change them by `requests`, which the `dispatcher` answers. Nothing here knows a frame or a model.
"""
