"""Marker type that distinguishes an option's default from the same number given by the user."""


class Default(float):
    """The default of an option. It acts as the number, but a run may replace it with a more suitable value."""
