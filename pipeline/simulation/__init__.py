"""Discrete-event simulation of whole jobs with the real protocol code: for fuzzing and for predicting speed."""
