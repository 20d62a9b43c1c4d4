"""The examples of the README and the manual, run as they are printed."""
