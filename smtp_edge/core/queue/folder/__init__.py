"""The layout and the lock of the folder that holds a queue."""
