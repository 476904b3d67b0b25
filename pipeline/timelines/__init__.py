"""Recorded timelines of a job: merging the ranks' traces, wait analysis and what-if replay."""
