"""The search of waiting, finished and refused mail, and the stored counts for reports. `finder.py` is the entry."""
