"""Asks for the password of another service."""

import click


def ask_password(prompt: str) -> str:
    """Ask for a password, and leave out the blanks that were pasted around it, since nobody sees them."""
    typed = ""
    while not typed.strip():
        typed = click.prompt(prompt, hide_input=True)
    if typed != typed.strip():
        click.echo("The blanks around the password were left out. If they belong to it, add them to its file.")
    return typed.strip()
