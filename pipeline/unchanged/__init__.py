"""What --trainer and --split change in the process of a program that does not know heturun."""
