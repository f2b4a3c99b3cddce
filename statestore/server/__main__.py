"""Entry point of a store server that a driver starts."""

from statestore.runtime.imports import permanent_imports

if __name__ == "__main__":
    with permanent_imports():
        import statestore.runtime.plain_structlog  # noqa: F401
        from statestore.runtime.no_pandas import keep_pandas_out

        # Before the server's modules, some of which build Arrow arrays when they are imported.
        keep_pandas_out()
        from statestore.server.service import main
    main()
