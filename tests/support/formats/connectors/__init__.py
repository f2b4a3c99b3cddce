"""Records that the Java serializers wrote. `python -m tests.support.formats.connectors.generate` writes samples.json again."""
