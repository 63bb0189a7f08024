from sklearn.datasets import load_diabetes
from sklearn.utils import check_random_state
from xgboost import XGBRegressor


def draw(seed):
    features, target = load_diabetes(return_X_y=True)
    sampling = {"subsample": 0.5, "random_state": check_random_state(seed)}
    model = XGBRegressor(n_estimators=5, n_jobs=2, **sampling).fit(features, target)
    return model.score(features, target)
