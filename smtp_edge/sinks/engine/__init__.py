"""The code that loads sinks and calls them."""
