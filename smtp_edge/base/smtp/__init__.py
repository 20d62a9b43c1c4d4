"""Syntax of SMTP and of messages: addresses, dot-stuffing, header fields, encodings, and the extension for peers."""
