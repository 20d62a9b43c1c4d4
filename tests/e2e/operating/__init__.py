"""The commands and the console, at running nodes."""
