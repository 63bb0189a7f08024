"""Starts runs and reads their results, through the `dagmar` binary."""
