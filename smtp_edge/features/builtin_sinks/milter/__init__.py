"""The `milter` sink, which speaks the MTA's side of the milter protocol to filters made for Sendmail and Postfix."""
