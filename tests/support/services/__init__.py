"""Other servers that Hamster talks to."""
