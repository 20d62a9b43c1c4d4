"""What the production code of a simulated relay runs on: virtual time, a process, a disk and calls to other relays."""
