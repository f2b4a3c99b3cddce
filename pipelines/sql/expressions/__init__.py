"""Type-checks SQL expressions and compiles them."""
