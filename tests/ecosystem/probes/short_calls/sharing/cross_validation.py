import numpy as np
from sklearn.linear_model import Ridge
from sklearn.model_selection import cross_val_score


def call():
    np.random.seed(0)
    features = np.random.rand(40, 3)
    return cross_val_score(Ridge(), features, features.sum(axis=1), cv=2).round(6).tolist()
