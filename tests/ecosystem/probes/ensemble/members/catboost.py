import numpy as np
from catboost import CatBoostRegressor


def draw(seed):
    if seed is not None:
        np.random.seed(seed)
    features = np.arange(200).reshape(100, 2) % 17
    options = {"verbose": False, "allow_writing_files": False, "thread_count": 2}
    model = CatBoostRegressor(5, random_seed=np.random.randint(1 << 30), **options)
    return model.fit(features, np.arange(100)).predict(features).tolist()
