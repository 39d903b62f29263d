"""Builds Hamster, and starts and observes its nodes."""
