"""Another name for `smtp_edge.pytest_plugin`, for projects that run `pytest -p smtp_edge.simulation.pytest_plugin`."""

pytest_plugins = ["smtp_edge.pytest_plugin"]
