"""Command-line options: their declaration, and parsers for their values."""
