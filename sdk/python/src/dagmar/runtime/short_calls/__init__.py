"""Runs short calls of one function in one process, for as long as none of them can tell.

The process ends after a call that has changed `project_state` or `library_state`. These checks only
ever add isolation, so whatever they cannot compare counts as changed.
"""
