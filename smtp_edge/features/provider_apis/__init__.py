"""Sends mail through the HTTP APIs of providers. A node imports this package only if it has such an exit.

client       runs an attempt or a probe, with the credentials of the exit
header_rule  keeps APIs that take their recipients from the header from reaching anybody else
transport    makes one HTTP request, and knows whether the provider got all of it
results      converts responses into the results that SMTP attempts have, too
ses, mailgun, graph, gmail    build the request and read the response, without I/O (`provider.Api`)
"""
