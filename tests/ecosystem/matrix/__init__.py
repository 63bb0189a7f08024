"""Runs pipelines in every place and with every service. See ../README.md."""
