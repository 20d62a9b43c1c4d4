"""Built-in sinks and users' sinks in real nodes, with the programs that they call."""
