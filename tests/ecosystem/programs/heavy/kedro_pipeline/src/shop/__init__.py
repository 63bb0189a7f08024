"""The package of the Kedro project."""
