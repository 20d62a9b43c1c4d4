"""The tests and benchmarks of smtpmesh."""

import os

os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")  # as `smtp_edge.cli.main` does, for the servers that tests start
