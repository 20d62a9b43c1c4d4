"""Reads main.cf, master.cf and lookup tables as Postfix does, from an installation or from copies."""
