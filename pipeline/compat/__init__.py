"""Interfaces of other systems on top of heturun: their command lines, their logs, and a local SGD optimiser."""
