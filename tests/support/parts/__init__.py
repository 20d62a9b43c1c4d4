"""Builds single parts of a node, and their input, inside the process of a test or a fuzzer."""
