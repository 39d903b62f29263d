"""Faults of disks and networks, and the limits of a sandbox."""
