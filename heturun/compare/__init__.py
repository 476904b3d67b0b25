"""`heturun compare` and `heturun report`: run training variants and report on them as a table, charts and a page."""
