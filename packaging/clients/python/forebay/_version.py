"""The release of Forebay that this client belongs to. `make generate` sets it."""

__version__ = "0.10.0-dev"
