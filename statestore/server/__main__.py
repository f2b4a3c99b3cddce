"""Entry point of a store server that a driver starts."""

from statestore.server.service import main

if __name__ == "__main__":
    main()
