"""The `restrictions` sink, which runs Postfix's `smtpd_*_restrictions`: access tables, DNS checks, policy services."""
