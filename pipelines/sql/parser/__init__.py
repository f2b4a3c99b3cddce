"""Turns SQL text into statement and expression trees.

sqlglot only tokenizes. Its parser accepts text that the dialect must reject, and turns unknown statements into opaque
commands. A generated LALR parser reports dozens of expected tokens where a person needs "expected THEN". Parsing needs no
catalog, so deploy, the shell and the metastore share one parser.
"""
