"""Creates the files of new nodes, checks configurations, reloads them, and finds the mail of removed workers."""
