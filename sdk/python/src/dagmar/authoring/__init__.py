"""Defines pipelines: tasks, references between them, and the document that the engine compiles."""
