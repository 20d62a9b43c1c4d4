"""The jobs behind the commands of `deploy/run.py`.

They run before .venv exists, so they use only the standard library.
"""
