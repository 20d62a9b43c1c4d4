"""Tests that run the real code beside a simple model. The modules named `*_model` import nothing of the product."""
