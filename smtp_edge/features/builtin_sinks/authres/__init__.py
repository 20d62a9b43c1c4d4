"""The `authres` sink, which checks SPF, DKIM, DMARC and ARC and adds an Authentication-Results header."""
