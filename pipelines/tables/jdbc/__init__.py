"""Tables of PostgreSQL, MariaDB and MySQL."""
