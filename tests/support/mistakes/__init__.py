"""Generates an operator's mistakes, makes them with real nodes, and checks that no acknowledged write is lost."""
