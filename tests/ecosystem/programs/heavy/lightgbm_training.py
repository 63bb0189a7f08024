import lightgbm
import numpy as np


def main():
    features = np.random.default_rng(0).normal(size=(200, 3))
    dataset = lightgbm.Dataset(features, label=features.sum(axis=1))
    lightgbm.train({"verbosity": -1}, dataset, num_boost_round=3).save_model("model.txt")
    print(lightgbm.Booster(model_file="model.txt").predict(features[:3]).tolist())


if __name__ == "__main__":
    main()
