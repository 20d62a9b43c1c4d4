"""Runs a stand-in for a provider, under the module name that compose files use."""

from smtp_edge.testing.stand_in import main

if __name__ == "__main__":
    main()
