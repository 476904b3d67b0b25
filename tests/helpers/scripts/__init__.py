"""Programs that tests launch. Tests may also import a program's model, data and plain loop."""
