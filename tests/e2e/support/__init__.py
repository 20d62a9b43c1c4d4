"""The servers, clients and set-ups that the end-to-end tests share."""
