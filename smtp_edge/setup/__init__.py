"""Creates and enrols new nodes, checks and reloads configurations, and finds the mail of removed workers."""
