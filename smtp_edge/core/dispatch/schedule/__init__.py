"""Gives waiting deliveries their turns, asks where each one goes, and starts the attempts."""
