"""Models for small images, one family per file; their names stand in `pipeline/models/registry.py`.

Shapes and initial weights are those of bearpaw's pytorch-classification, whose errors on CIFAR many compare with.
Images may have any size: what is left of them before the last layer is averaged.
"""
