"""Read the data files that are installed with heturun, for modules that do no I/O of their own."""

from importlib.resources import files


def package_text(package: str, name: str) -> str:
    """Return the text of a file that is stored in a package."""
    return files(package).joinpath(name).read_text(encoding="utf-8")
