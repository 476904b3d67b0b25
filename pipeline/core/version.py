"""The version of heturun, for both the launcher and the library."""

VERSION = "0.13.0"
