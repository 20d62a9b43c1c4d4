"""The parts of `bench gray`: providers that fail halfway, the routes that lead to them, and real nodes."""
