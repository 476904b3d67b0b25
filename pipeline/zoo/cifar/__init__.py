"""Models for small images, one family per file; `pipeline/zoo/registry.py` lists their names.

Shapes and initial weights follow bearpaw's pytorch-classification, a common baseline for CIFAR error rates. Images may
have any size, because global average pooling precedes the classifier.
"""
