"""Harnesses, scripts and pytest plugins that several test files share."""
