"""Diagnosis of a whole cluster: the checks of `doctor/`, and those of streams, topics and consumer groups."""
