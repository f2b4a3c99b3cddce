"""This project's own package. Its name does not clash with the client."""
