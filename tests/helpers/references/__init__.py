"""Plain implementations of training and its algorithms, which tests compare heturun with."""
