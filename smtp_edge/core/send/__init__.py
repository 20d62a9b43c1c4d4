"""The outbound SMTP client: connections, pools, MX lookups and TLS policies. Start reading at `delivery_client`."""
