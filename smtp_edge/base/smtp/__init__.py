"""Syntax of SMTP: addresses, dot-stuffing, the Received field, and the extension that nodes use among themselves."""
