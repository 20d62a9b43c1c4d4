"""The `lists` sink: mailing lists with members, moderation, commands by mail and bounce handling."""
