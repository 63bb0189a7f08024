"""The fork server behind warm steps: it forks their processes.

It holds the runtime, and those modules of `packages` and `warm` that the steps' module starts by
importing. The project's own code runs in each child.

A child must behave like a freshly started interpreter. It shares the server's memory until it
writes to a page, and Python writes to every object that it touches. So a child avoids looking at
all objects of the server, as a regular shutdown would.
"""
