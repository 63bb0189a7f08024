"""A cluster with the settings of production, for scenarios to load and break. See README.md."""

KB = 1000
MB = 1000 * KB
