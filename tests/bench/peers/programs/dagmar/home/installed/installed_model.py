"""Loads the model on import. On a cluster, `warm` applies only to installed modules."""

import installed_work

_model = installed_work.Model()


def predict(x):
    return _model.apply(x)
