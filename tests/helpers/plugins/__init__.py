"""The pytest plug-ins that tests/conftest.py loads."""
