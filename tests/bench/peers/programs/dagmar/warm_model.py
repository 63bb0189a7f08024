"""Loads the model on import."""

import work

_model = work.Model()


def predict(x):
    return _model.apply(x)
