"""Kedro requires this module, even if all settings have their defaults."""
