"""What changes a running node's routing and queue from outside: drains, pins, queue commands, and recovery."""
