"""The step that `edit` changes, in a file of its own so that no other step's source changes."""

import work


def last(stamps):
    return work.stamp(stamps), 1000  # EDIT
