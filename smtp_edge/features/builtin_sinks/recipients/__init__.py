"""The `recipients` sink: the sink itself, the questions to a mail store, and the addresses that it has confirmed."""
