from sklearn.datasets import load_iris
from sklearn.model_selection import GridSearchCV
from sklearn.tree import DecisionTreeClassifier


def main():
    tree = DecisionTreeClassifier(random_state=0)
    search = GridSearchCV(tree, {"max_depth": [1, 3]}, cv=2, n_jobs=2)
    search.fit(*load_iris(return_X_y=True))
    print(search.best_params_, search.best_score_)


if __name__ == "__main__":
    main()
