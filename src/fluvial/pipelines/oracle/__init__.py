"""The oracle: a slow, independent implementation of the exact semantics, which tests and audits compare with the engine."""
