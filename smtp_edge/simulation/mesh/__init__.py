"""Provides `Mesh`, with which a test declares relays, smart hosts, mail and failures, and runs them in virtual time.

Times are virtual seconds since the first mail could flow; `at=None` means now. Same seed and calls, same run.
"""

from smtp_edge.simulation.mesh.failures import MeshFailures
from smtp_edge.simulation.mesh.orders import MeshOrders
from smtp_edge.simulation.mesh.results import MeshResults


class Mesh(MeshFailures, MeshOrders, MeshResults):
    """A cluster in virtual time. Declare its parts and its clients, plan failures, call `run`, and read the results."""
