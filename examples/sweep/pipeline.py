"""A hyperparameter sweep. `python pipeline.py` runs it."""

from dagmar import Catalog, Map, Pipeline, PythonTask, metric

# Functions are given by name, so that only the steps need scikit-learn.
prepare = PythonTask(
    "prepare",
    "steps.prepare",
    description="Split the data and expand the grid.",
    returns=["candidates"],
    catalog=Catalog(put=["out/train.npz", "out/test.npz"]),
)
fit = PythonTask(
    "fit",
    "steps.fit",
    description="Cross-validate one candidate.",
    returns=[metric("cv_accuracy"), "cv_std"],
    catalog=Catalog(get=["out/train.npz"]),
)
refit = PythonTask(
    "refit",
    "steps.refit",
    description="Train and test the best candidate.",
    returns=["best", metric("test_accuracy")],
    catalog=Catalog(get=["out/train.npz", "out/test.npz"], put=["out/model.joblib"]),
)
report = PythonTask(
    "report",
    "steps.report",
    description="Rank the candidates in a table and a chart.",
    catalog=Catalog(put=["out/report.md", "out/chart.png"]),
)

pipeline = Pipeline(
    [prepare, Map("each", fit, iterate_on="candidates", iterate_as="candidate"), refit, report],
    name="sweep",
    parameters={"grid": {"C": [0.1, 1, 10], "gamma": [0.002, 0.02, 0.2]}, "seed": 0},
    python={"requirements": "requirements.txt"},
)

if __name__ == "__main__":
    run = pipeline.run()
    print(f"best: {run['best']}, test accuracy: {run['test_accuracy']:.3f}")
