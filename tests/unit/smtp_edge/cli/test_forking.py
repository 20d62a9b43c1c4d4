"""A command that uses gRPC can start other programs, as `apply` under sudo starts `ssh`."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, subprocess, sys
from smtp_edge.cli import main

async def fork_beside_grpc():
    import grpc
    server = grpc.aio.server()
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    with grpc.insecure_channel(address) as channel:
        grpc.channel_ready_future(channel).result(60)
        # With `preexec_fn`, Python makes a real fork, as it does for a program of another user.
        codes = {subprocess.run(["true"], preexec_fn=int, capture_output=True).returncode for _ in range(400)}
    await server.stop(0)
    print(codes)

sys.argv[1:] = ["version"]
try:
    main()
finally:
    asyncio.run(fork_beside_grpc())
"""


@pytest.mark.slow
def test_no_child_process_is_aborted_by_grpc() -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, timeout=120)
    assert done.stdout.splitlines()[-1] == "{0}"
