"""What all other parts build on: SMTP syntax, tables, spool files, logs and the event loop."""
