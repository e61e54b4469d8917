//! PostgreSQL as a broker.
