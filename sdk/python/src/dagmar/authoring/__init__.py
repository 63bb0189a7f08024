"""Defines pipelines: tasks, references between them, and the document that the engine compiles.

Every step imports the decorators, so `tasks`, `pipelines`, `dynamic`, `mappable`, `options` and
`context` import the other modules only once a pipeline is built.
"""
