"""Judges how well a node works, for `smtpmesh health`: `facts` describes the node, and `judge` makes the findings."""
