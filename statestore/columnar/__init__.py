"""Records and entries as Arrow columns, and the compiled loops over them."""
