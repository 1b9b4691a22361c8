"""Compares the stored alerts of rules with the stored rows."""
