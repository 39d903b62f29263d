"""Clients of the S3, admin and cluster ports, and checked workloads."""
