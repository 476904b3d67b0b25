"""Module paths and names of earlier releases. Nothing else in the package uses them."""
