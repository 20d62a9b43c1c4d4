"""Set-up that tests and benches share. It imports neither of them."""
