"""Runs inside a step. Every step imports these modules, so they import as little as they can."""
