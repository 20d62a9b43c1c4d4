"""Look-ups in Postfix's tables: text files, regular expressions, network services and databases."""
