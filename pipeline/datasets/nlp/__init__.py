"""Text data sets for BERT pre-training and language modelling, and the tools that prepare them."""
