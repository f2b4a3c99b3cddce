"""Terminal output for the command line and the demo."""
