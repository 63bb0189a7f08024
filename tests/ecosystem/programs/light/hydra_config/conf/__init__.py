"""Hydra reads the configuration of an imported function from a package."""
