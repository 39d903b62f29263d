"""Helpers shared by the Python suites: server and cluster launchers, a signer, raw HTTP, and checked workloads."""
