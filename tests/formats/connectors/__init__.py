"""Records that the Java serializers wrote. `python -m tests.formats.connectors.generate` writes samples.json again."""
