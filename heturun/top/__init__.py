"""`heturun top`: a live view of a running job, in the terminal or a browser."""
