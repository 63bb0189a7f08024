import numpy as np
import statsmodels.api as sm


def draw(seed):
    if seed is not None:
        np.random.seed(seed)
    series = sm.tsa.arma_generate_sample([1, -0.5], [1], 50)
    return sm.OLS(series[1:], series[:-1]).fit().params.tolist()
