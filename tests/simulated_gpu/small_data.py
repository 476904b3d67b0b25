"""Synthetic data sets of 64 training samples, for `--dataset FILE.py:NAME`."""

from dataclasses import replace

from pipeline.datasets import synthetic


def images(options):
    return synthetic.load_images(replace(options, samples=64))


def tokens(options):
    return synthetic.load_tokens(replace(options, samples=64))
