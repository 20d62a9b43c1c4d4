"""What an operator's search or filter selects, and what is shown for each recipient."""
