"""SQL over the MySQL protocol, for dashboards and database tools. It needs the extra ``mysql``."""
