"""What the queue counts and records for reports: mail by time and age, refusals and outages."""
