"""Explanations of routing decisions for operators."""
